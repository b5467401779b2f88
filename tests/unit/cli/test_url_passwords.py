"""Passwords in URLs stay out of messages and of the shell's history."""

import pytest

from kvcli.shell.history import worth_keeping
from kvstore.client.endpoints import parse_endpoints
from kvstore.util.urls import without_passwords


def test_only_the_password_is_hidden() -> None:
    assert without_passwords("no 'redis://ada:a@b/c@old:6379/1' here") == "no 'redis://ada:***@old:6379/1' here"
    assert not worth_keeping("import redis://:hunter2@old")


@pytest.mark.parametrize("password", ["12/x", "12,x", "12/x@y"])
@pytest.mark.parametrize(
    "url", ["redis://:{}@old", "kv://ada:{}@a:1,b:2", "https://ada:{}@hooks", "git+https://ada:{}@git/a@main"]
)
def test_password_that_looks_like_a_port_is_hidden(url: str, password: str) -> None:
    shown = without_passwords(url.format(password))
    assert shown.startswith(url.partition("{}")[0] + "***@")
    assert "x" not in shown


def test_password_with_a_comma_is_not_taken_for_two_endpoints() -> None:
    with pytest.raises(ValueError, match="without a user and a password"):
        parse_endpoints("http://ada:hunter,2@kv1")


@pytest.mark.parametrize(
    "text",
    ["kv://USER:PASSWORD@HOST", "git+https://git:8443/a@main", "http://[::1]:80/a@b", "http://127.0.0.1:80/a@b"],
)
def test_urls_without_a_password_are_unchanged(text: str) -> None:
    assert without_passwords(text) == text


@pytest.mark.parametrize("scheme", ["redis:/", "redis//"])
def test_password_of_a_mistyped_url_is_hidden(scheme: str) -> None:
    assert without_passwords(f"{scheme}ada:hunter2@old") == f"{scheme}ada:***@old"
