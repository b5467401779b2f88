"""Certificates from `kv cert`, and the errors when they cannot be created or used."""

import json
import ssl
import stat
from pathlib import Path
from typing import Any

import pytest

from kvcli.main import run
from kvstore import limits
from kvstore.tls import authority
from kvstore.tls.authority import CertError
from kvstore.tls.certificates import Tls, names_of
from kvstore.tls.reasons import REASONS, is_rejection, reason_of
from tests.support.security.pki import Pki, issued_days_ago


def decode_certificate(path: Path) -> dict[str, Any]:
    """The certificate as decoded by the standard library."""
    return ssl._ssl._test_decode_cert(str(path))  # type: ignore[attr-defined,no-any-return]


def lifetime_days(path: Path) -> float:
    details = decode_certificate(path)
    return (ssl.cert_time_to_seconds(details["notAfter"]) - ssl.cert_time_to_seconds(details["notBefore"])) / 86_400


def test_keys_are_private_and_certificates_are_world_readable(tmp_path: Path) -> None:
    pki = Pki(tmp_path / "new")
    pki.node("n1")
    pki.client("alice")

    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in pki.directory.glob("[!.]*")}
    assert modes == {
        f"{stem}{end}": mode
        for stem in ("ca", "node-n1", "client-alice")
        for end, mode in ((".pem", 0o644), ("-key.pem", 0o600))
    }
    assert stat.S_IMODE(pki.directory.stat().st_mode) == 0o700


def test_nothing_is_overwritten_without_force(tmp_path: Path) -> None:
    pki = Pki(tmp_path)
    before = pki.ca.read_bytes()
    with pytest.raises(CertError, match=r"ca\.pem and .*ca-key\.pem are there already; --force"):
        authority.make_ca(tmp_path)

    (tmp_path / "client-alice-key.pem").write_text("mine")
    with pytest.raises(CertError, match=r"client-alice-key\.pem are there already"):
        authority.make_client(tmp_path, "alice")
    assert (tmp_path / "client-alice-key.pem").read_text() == "mine"
    assert pki.ca.read_bytes() == before

    authority.make_ca(tmp_path, force=True)
    assert pki.ca.read_bytes() != before


def test_certificates_have_the_requested_names_usages_and_lifetimes(tmp_path: Path) -> None:
    pki = Pki(tmp_path)
    node, _ = pki.node("n1")
    client, _ = pki.client("alice")

    assert names_of(decode_certificate(node)) == ("n1", "localhost")
    assert ("IP Address", "127.0.0.1") in decode_certificate(node)["subjectAltName"]
    assert ("IP Address", "0:0:0:0:0:0:0:1") in decode_certificate(node)["subjectAltName"]

    assert names_of(decode_certificate(client)) == ()
    assert decode_certificate(client)["subject"] == ((("commonName", "alice"),),)

    assert (round(lifetime_days(pki.ca)), round(lifetime_days(node)), round(lifetime_days(client))) == (1_825, 365, 365)
    assert decode_certificate(node)["issuer"] == decode_certificate(pki.ca)["subject"]


def test_certificate_never_outlives_its_ca_and_an_expired_ca_issues_none(tmp_path: Path) -> None:
    with issued_days_ago(1_700):
        pki = Pki(tmp_path)
    node, _ = pki.node("n1")
    assert decode_certificate(node)["notAfter"] == decode_certificate(pki.ca)["notAfter"]

    with issued_days_ago(1_900):
        authority.make_ca(tmp_path, force=True)
    with pytest.raises(CertError, match="the CA has expired"):
        pki.node("n1")


def test_invalid_request_is_refused_with_a_remedy(tmp_path: Path) -> None:
    with pytest.raises(CertError, match="kv cert ca --dir"):
        authority.make_node(tmp_path, "n1")

    authority.make_ca(tmp_path)
    for given in (0, limits.CERT_DAYS_MAX + 1):
        with pytest.raises(CertError, match="valid for 1 to"):
            authority.make_node(tmp_path, "n1", days=given)
    with pytest.raises(CertError, match="hosts are given"):
        authority.make_node(tmp_path, "n1", ["h"] * (limits.CERT_HOSTS_MAX + 1))
    with pytest.raises(CertError, match="neither a host name nor an address"):
        authority.make_node(tmp_path, "n1", ["kö.example"])

    other = tmp_path / "other"
    authority.make_ca(other)
    (tmp_path / "ca-key.pem").write_bytes((other / "ca-key.pem").read_bytes())
    with pytest.raises(CertError, match="is not the key of the CA"):
        authority.make_node(tmp_path, "n1")

    (tmp_path / "ca-key.pem").write_text("nonsense")
    with pytest.raises(CertError, match="the CA cannot be read"):
        authority.make_node(tmp_path, "n1")


def test_commands_report_the_files_they_created(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    options = ["--dir", str(tmp_path), "-o", "json"]
    assert run(["cert", "ca", *options]) == 0
    assert json.loads(capfd.readouterr().out)["cert"] == str(tmp_path / "ca.pem")

    assert run(["cert", "node", "n1", "--host", "kv1.example", "--host", "10.0.0.1", *options]) == 0
    report = json.loads(capfd.readouterr().out)
    assert report["key"] == str(tmp_path / "node-n1-key.pem")
    assert report["hosts"] == ["n1", "kv1.example", "10.0.0.1"]

    assert run(["cert", "client", "alice", "--days", "30", *options]) == 0
    assert round(lifetime_days(Path(json.loads(capfd.readouterr().out)["cert"]))) == 30

    assert run(["cert", "client", "alice", *options]) == 2
    assert "--force" in capfd.readouterr().err
    assert run(["cert", "client", "../up", *options]) == 2
    assert run(["cert", "node", "N 1", *options]) == 2


def test_client_certificate_and_key_are_required_together() -> None:
    for given in ({"cert": "c"}, {"key": "k"}):
        with pytest.raises(ValueError, match="both cert and key, or neither"):
            Tls("ca", **given)
    with pytest.raises(ValueError, match="version_min"):
        Tls(version_min="1.1")


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("PEER_DID_NOT_RETURN_A_CERTIFICATE", "no_certificate"),
        ("HTTP_REQUEST", "not_tls"),
        ("WRONG_VERSION_NUMBER", "not_tls"),
        ("UNSUPPORTED_PROTOCOL", "version"),
        ("TLSV1_ALERT_UNKNOWN_CA", "rejected"),
        ("TLSV13_ALERT_CERTIFICATE_REQUIRED", "rejected"),
        ("SSLV3_ALERT_CERTIFICATE_EXPIRED", "rejected"),
        ("TLSV1_ALERT_PROTOCOL_VERSION", "version"),
        ("DECRYPTION_FAILED_OR_BAD_RECORD_MAC", "garbled"),
        (None, "garbled"),
    ],
)
def test_ssl_errors_map_to_a_few_reasons(name: str | None, reason: str) -> None:
    error = ssl.SSLError(1, "words")
    error.reason = name  # type: ignore[assignment]
    assert reason_of(error) == reason
    assert reason in REASONS
    assert is_rejection(error) == (reason == "rejected")
