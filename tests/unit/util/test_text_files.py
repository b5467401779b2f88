"""Settings and secret files in the encodings that editors produce: each is read, or its encoding is reported."""

import codecs
import io
import os
import ssl
from collections.abc import Callable
from pathlib import Path

import click
import pytest

from kvcli.connection import profile
from kvcli.connection.credentials import Identity, read_secret
from kvcli.shell import script
from kvjepsen.formats import BadHistory, read_history
from kvjepsen.run.plan import read_scenario
from kvstore.auth.jwt_key_file import parse as parse_token_keys
from kvstore.client import InvalidConfig, config
from kvstore.config.loading import ConfigError, load
from kvstore.encryption.keys import BadKeys, KeySource
from kvstore.tls.authority import make_ca, make_node
from kvstore.tls.certificates import BadCertificates, client_context
from kvstore.util.text_files import NotText, decoder_for, first_line, text_of

FILE_ENCODINGS: dict[str, Callable[[str], bytes]] = {
    "as it should be": str.encode,
    "with a mark": lambda text: codecs.BOM_UTF8 + text.encode(),
    "on Windows": lambda text: codecs.BOM_UTF8 + text.replace("\n", "\r\n").encode(),
    "by PowerShell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "as UTF-16, big end first": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "as UTF-16 without a mark": lambda text: text.encode("utf-16-le"),
    "as UTF-32": lambda text: text.encode("utf-32"),
}


@pytest.fixture(params=FILE_ENCODINGS)
def encode(request: pytest.FixtureRequest) -> Callable[[str], bytes]:
    return FILE_ENCODINGS[request.param]


def test_text_is_the_same_however_it_was_saved(encode: Callable[[str], bytes]) -> None:
    text = "name = 'Käthe 漢 🦊'\nnext\n"
    data = encode(text)
    assert text_of(data) == text
    assert first_line(data) == text.splitlines()[0]
    assert first_line(data[:-3]) == text.splitlines()[0]

    decoder = decoder_for(data[:4])
    byte_by_byte = "".join(decoder.decode(data[at : at + 1]) for at in range(len(data)))
    assert byte_by_byte + decoder.decode(b"", final=True) == text


@pytest.mark.parametrize(
    ("data", "message"), [("Käthe".encode("cp1252"), "is not UTF-8"), (b"\xff\xfea\x00\x00\xd8", "nor valid UTF-16")]
)
def test_decoding_error_does_not_quote_the_content(data: bytes, message: str) -> None:
    with pytest.raises(NotText, match=message) as raised:
        text_of(data)
    assert "the" not in str(raised.value).split()


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be", "utf-32"])
def test_line_feed_that_a_tool_has_appended_as_one_byte_ends_the_line(encoding: str) -> None:
    assert first_line("token".encode(encoding) + b"\n") == "token"


def test_password_that_ends_within_a_character_is_not_shortened() -> None:
    with pytest.raises(NotText):
        first_line("passé".encode("cp1252"))


def test_settings_passwords_and_keys_are_read(encode: Callable[[str], bytes], tmp_path: Path) -> None:
    def put(name: str, text: str) -> str:
        (tmp_path / name).write_bytes(encode(text))
        os.chmod(tmp_path / name, 0o600)
        return str(tmp_path / name)

    settings = put("kv.toml", '[serve]\nname = "n7"\n\n[client]\ncacert = "Käthe.pem"\n')
    assert load(path=settings).name == "n7"
    assert profile._read(settings)["cacert"].text == str(Path(settings).with_name("Käthe.pem"))

    assert read_secret(put("password", "päss word\n"), "--password-file") == "päss word"
    keys = KeySource(put("keys", f"# new\n7 {'QUJD' * 10}QUI=\n")).load()
    assert (keys.active, keys.keys) == (7, {7: b"ABC" * 10 + b"AB"})

    assert parse_token_keys(encode('{"keys": []}')) == {}
    own = put("own.toml", 'title = "mine"\nnodes = 3\nworkloads = ["register"]\nseconds = 7\n')
    assert read_scenario(own, {}).title == "mine"


def test_token_variable_is_stripped_of_its_line_ending(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KV_TOKEN", "kv1.abc\r\n")
    assert Identity(**profile.identity({})).load().token == "kv1.abc"


def test_undecodable_file_is_named_in_the_error(tmp_path: Path) -> None:
    file = tmp_path / "latin"
    file.write_bytes("name = 'Käthe'\n".encode("cp1252"))
    file.chmod(0o600)

    for read, error in (
        (lambda: load(path=str(file)), ConfigError),
        (lambda: profile._read(str(file)), InvalidConfig),
        (lambda: read_secret(str(file), "--password-file"), click.UsageError),
        (lambda: KeySource(str(file)).load(), BadKeys),
    ):
        with pytest.raises(error, match="latin is not UTF-8"):
            read()


def test_world_readable_secret_causes_a_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "password"
    file.write_text("hush hush\n")
    for mode in (0o600, 0o640, 0o644):
        file.chmod(mode)
        assert read_secret(str(file), "--password-file") == "hush hush"

    warning = f"kv: --password-file: every user on this machine can read {file}: chmod 600 {file}\n"
    assert capsys.readouterr().err == warning


def test_certificates_are_read_or_their_encoding_reported(encode: Callable[[str], bytes], tmp_path: Path) -> None:
    ca = make_ca(tmp_path)
    ca.cert.write_bytes(encode("# Käthe's\n" + ca.cert.read_text()))
    ca.key.write_bytes(encode(ca.key.read_text()))
    node = make_node(tmp_path, "n1", [])
    assert isinstance(client_context(str(ca.cert), str(node.cert), str(node.key)), ssl.SSLContext)

    node.key.write_bytes(encode(node.key.read_text()))
    if encode("x").startswith((b"x\x00", codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        with pytest.raises(BadCertificates, match="key.pem is saved as UTF-"):
            client_context(str(ca.cert), str(node.cert), str(node.key))
    else:
        client_context(str(ca.cert), str(node.cert), str(node.key))


def test_symlinked_key_is_replaced_at_its_target(tmp_path: Path) -> None:
    ca = make_ca(tmp_path / "certs")
    ca.key.rename(tmp_path / "ca-key.pem")
    ca.key.symlink_to(tmp_path / "ca-key.pem")
    before = ca.key.read_bytes()

    make_ca(tmp_path / "certs", force=True)
    assert ca.key.is_symlink()
    assert (tmp_path / "ca-key.pem").read_bytes() == ca.key.read_bytes() != before


def test_line_formats_accept_a_bom_and_reject_utf16(tmp_path: Path) -> None:
    line = b'{"i":1,"t_ns":5,"process":0,"type":"invoke","f":"write","key":"k","value":"v"}\n'
    (tmp_path / "marked").write_bytes(codecs.BOM_UTF8 + line)
    assert len(read_history(tmp_path / "marked").operations) == 1

    (tmp_path / "wide").write_bytes(line.decode().encode("utf-16"))
    with pytest.raises(BadHistory, match="wide is saved as UTF-16"):
        read_history(tmp_path / "wide")

    assert list(script._lines(io.BytesIO(codecs.BOM_UTF8 + b"put a b\r\n"))) == [(1, "put a b")]
    with pytest.raises(NotText, match="saved as UTF-16"):
        list(script._lines(io.BytesIO("put a b\n".encode("utf-16"))))


def test_a_huge_or_endless_profile_is_refused_without_reading_it_all(tmp_path: Path) -> None:
    huge = tmp_path / "profile.toml"
    huge.touch()
    os.truncate(huge, 2 << 30)
    for path in (huge, "/dev/zero"):
        with pytest.raises(InvalidConfig, match="larger than 16 MiB"):
            config.profile(path)
