"""Passwords in URLs stay out of messages and of the shell's history."""

import pytest

from kvcli.shell.history import worth_keeping
from kvstore.util.urls import without_passwords


def test_only_the_password_is_hidden() -> None:
    assert without_passwords("no 'redis://ada:a@b/c@old:6379/1' here") == "no 'redis://ada:***@old:6379/1' here"
    assert not worth_keeping("import redis://:hunter2@old")


@pytest.mark.parametrize("text", ["kv://USER:PASSWORD@HOST", "git+https://git:8443/a@main", "http://[::1]:80/a@b"])
def test_urls_without_a_password_are_unchanged(text: str) -> None:
    assert without_passwords(text) == text
