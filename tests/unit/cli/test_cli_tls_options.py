"""`--cacert`, `--cert` and `--key`: precedence of flag, variable and file, and validation."""

from pathlib import Path

import click
import pytest

from kvcli.connection import profile
from kvcli.connection.settings import Settings
from kvcli.options import given_endpoints, global_options, settings
from kvstore.client import Tls

NAMES = ("ENDPOINTS", "OUTPUT", "TIMEOUT", "CACERT", "CERT", "KEY", "CONFIG")


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in NAMES:
        monkeypatch.delenv(f"KV_{name}", raising=False)
    profile._read.cache_clear()


def resolved_settings(*arguments: str) -> Settings:
    seen: list[Settings] = []

    @click.command()
    @click.argument("key")
    @global_options
    def command(key: str) -> None:
        assert key == "the-key"  # the --key flag does not affect an argument of the same name
        seen.append(settings())

    command.main(["the-key", *arguments], standalone_mode=False)
    return seen[0]


def test_flag_overrides_variable_and_variable_overrides_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "kv.toml"
    file.write_text(
        '[serve]\nname = "n1"\n[client]\nendpoints = ["https://a:1", "https://b:2"]\n'
        'cacert = "file.pem"\ntimeout = 7\noutput = "json"\n'
    )
    assert resolved_settings().tls is None

    monkeypatch.setenv("KV_CONFIG", str(file))
    from_file = resolved_settings()
    assert from_file.endpoints == ("https://a:1", "https://b:2")
    assert (from_file.tls, from_file.timeout_s, from_file.output) == (Tls(str(tmp_path / "file.pem")), 7.0, "json")

    monkeypatch.setenv("KV_CACERT", "variable.pem")
    assert resolved_settings().tls == Tls("variable.pem")

    assert resolved_settings("--cacert", "flag.pem", "--cert", "c", "--key", "k").tls == Tls("flag.pem", "c", "k")
    assert resolved_settings("--endpoints", "https://c:3").endpoints == ("https://c:3",)


def test_endpoints_from_the_file_count_as_explicit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "kv.toml"
    file.write_text('[client]\nendpoints = ["https://a:1"]\n')
    with click.Context(click.Command("x")):
        assert given_endpoints() == ()
        monkeypatch.setenv("KV_CONFIG", str(file))
        assert given_endpoints() == ("https://a:1",)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[client]\nendpoint = 1\n", "no such setting: client.endpoint"),
        ("client = 1\n", "not a table"),
        ("[client\n", "not TOML"),
        (None, "No such file"),
        ('[client]\ntimeout = "soon"\n', "client.timeout: 'soon' is not a number"),
    ],
)
def test_a_file_that_cannot_be_used_is_named(
    text: str | None, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "kv.toml"
    if text is not None:
        file.write_text(text)
    monkeypatch.setenv("KV_CONFIG", str(file))
    with pytest.raises(click.UsageError, match="kv.toml") as raised:
        resolved_settings()
    assert message in str(raised.value)


def test_with_certificates_the_default_endpoint_is_tls_and_a_plain_one_is_refused() -> None:
    assert resolved_settings("--cacert", "ca").endpoints == ("https://127.0.0.1:8480",)
    resolved_settings("--cacert", "ca").check()
    resolved_settings().check()
    with pytest.raises(click.UsageError, match="http://a:1 is not TLS. Use https://.*, or omit --cacert"):
        resolved_settings("--cacert", "ca", "--endpoints", "a:1").check()


@pytest.mark.parametrize(
    ("variables", "remedy"),
    [
        ({"KV_CACERT": "ca"}, "unset KV_CACERT."),
        ({"KV_CONFIG": "hosts.toml"}, "unset KV_CONFIG (the profile hosts.toml)."),
        ({"KV_URL": "kvs://b?cacert=ca"}, "unset KV_URL."),
        ({"KV_CACERT": "ca", "KV_CONFIG": "hosts.toml"}, "unset KV_CACERT, KV_CONFIG (the profile hosts.toml)."),
    ],
)
def test_refusal_of_a_plain_endpoint_names_what_configures_the_certificates(
    variables: dict[str, str], remedy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("hosts.toml").write_text('[client]\nendpoints = ["https://b:1"]\ncacert = "ca.pem"\n')
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    with pytest.raises(click.UsageError) as raised:
        resolved_settings("--endpoints", "a:1").check()
    assert raised.value.message.endswith(remedy)

    for name in variables:
        monkeypatch.delenv(name)
    resolved_settings("--endpoints", "a:1").check()


@pytest.mark.parametrize("option", ["--cert", "--key"])
def test_certificate_without_its_key_is_a_usage_error(option: str) -> None:
    with pytest.raises(click.UsageError, match="both cert and key"):
        resolved_settings(option, "x")
