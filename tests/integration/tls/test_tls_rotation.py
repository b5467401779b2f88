"""Certificates that change while a node runs, and clients that outlive their certificates."""

import asyncio
import os
import shutil
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from kvstore import limits
from kvstore.client import AsyncClient, Tls
from kvstore.errors import CannotConnect
from kvstore.http import HttpServer
from kvstore.telemetry.metrics import Metrics
from kvstore.tls import authority
from kvstore.tls.certificates import BadCertificates, ServerFiles
from kvstore.tls.reloader import CertificateReloader
from tests.support.security.pki import Pki, with_passphrase
from tests.support.servers.memory_store import MemoryStore
from tests.support.steady import eventually


class CertificateFiles:
    """The certificate files of a node or a client. A test can replace their contents."""

    def __init__(self, directory: Path, pki: Pki, name: str) -> None:
        directory.mkdir()
        self.cert, self.key, self.ca = (directory / name for name in ("cert.pem", "key.pem", "ca.pem"))
        self.trust(pki)
        self.install(*pki.node(name))

    def install(self, cert: Path, key: Path) -> None:
        _replace(self.cert, cert.read_bytes())
        _replace(self.key, key.read_bytes())

    def trust(self, *authorities: Pki) -> None:
        _replace(self.ca, b"".join(pki.ca.read_bytes() for pki in authorities))

    @property
    def server(self) -> ServerFiles:
        return ServerFiles(
            str(self.cert), str(self.key), str(self.ca), client_ca="", client_auth="required", version_min="1.3"
        )

    @property
    def tls(self) -> Tls:
        return Tls(str(self.ca), str(self.cert), str(self.key))


def _replace(path: Path, content: bytes) -> None:
    temporary = path.with_suffix(".new")
    temporary.write_bytes(content)
    temporary.chmod(0o600)
    os.replace(temporary, path)


@asynccontextmanager
async def https_server(reloader: CertificateReloader, metrics: Metrics | None = None) -> AsyncIterator[tuple[str, str]]:
    """Runs an HTTP server with TLS, and yields its URL and port."""
    server = HttpServer(
        MemoryStore(), metrics or Metrics(), listen=("127.0.0.1", 0), tls=reloader, shutdown_s=1.0, drain_s=0.05
    )
    await server.start()
    reloader.start()
    try:
        yield f"https://127.0.0.1:{server.address[1]}", str(server.address[1])
    finally:
        await reloader.close()
        await server.close()


def reloader_for(files: CertificateFiles) -> CertificateReloader:
    return CertificateReloader(files.server, "n1", check_s=0.03, settle_s=0.02)


async def certificate_serial(port: str, context: ssl.SSLContext) -> str:
    """The serial number of the certificate that a new connection is shown."""
    _, writer = await asyncio.open_connection("127.0.0.1", int(port), ssl=context)
    serial_number = writer.get_extra_info("peercert")["serialNumber"]
    writer.transport.abort()
    return str(serial_number)


async def test_new_handshakes_use_the_new_certificate_and_old_connections_continue(tmp_path: Path) -> None:
    pki = Pki(tmp_path / "ca")
    files = CertificateFiles(tmp_path / "n1", pki, "n1")
    context = pki.context(pki.client())
    reloader = reloader_for(files)
    async with https_server(reloader) as (_, port):
        first_serial = await certificate_serial(port, context)
        reader, writer = await asyncio.open_connection("127.0.0.1", int(port), ssl=context)

        with capture_logs() as logs:
            files.install(*pki.node("n1"))
            await eventually(lambda: reloader.counts.reloads["ok"] >= 1)

        assert [line["event"] for line in logs if line["log_level"] != "info"] == []
        assert await certificate_serial(port, context) != first_serial
        writer.write(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
        assert b"200 OK" in await reader.read(1_000)
        writer.close()
        assert reloader.counts.reloads["failed"] == 0


@pytest.mark.parametrize(
    "damage",
    ["garbage", "key of another", "missing", "expired", "another name", "own CA not trusted"],
)
async def test_unusable_files_are_reported_once_and_old_certificates_kept(damage: str, tmp_path: Path) -> None:
    pki = Pki(tmp_path / "ca")
    other = Pki(tmp_path / "other")
    files = CertificateFiles(tmp_path / "n1", pki, "n1")
    good = tmp_path / "good"
    shutil.copytree(tmp_path / "n1", good)
    context = pki.context(pki.client())
    reloader = reloader_for(files)
    alarm: list[str | None] = []
    reloader.on_problem = alarm.append

    async with https_server(reloader) as (_, port):
        first_serial = await certificate_serial(port, context)

        with capture_logs() as logs:
            if damage == "garbage":
                _replace(files.cert, b"-----BEGIN CERTIFICATE-----\nnonsense\n")
            elif damage == "key of another":
                _replace(files.key, pki.node("n2")[1].read_bytes())
            elif damage == "missing":
                files.ca.unlink()
            elif damage == "expired":
                files.install(*pki.node("n1", age_days=400))
            elif damage == "another name":
                files.install(*pki.node("n2"))
            else:
                files.trust(other)
            await eventually(lambda: reloader.counts.reloads["failed"] == 1)
            for _ in range(3):
                await reloader.refresh()

        warnings = [line for line in logs if line["event"] == "certificates_not_reloaded"]
        assert len(warnings) == 1
        assert str(tmp_path / "n1") in warnings[0]["problem"]
        assert len(alarm) == 1
        assert warnings[0]["problem"] in str(alarm[0])
        assert await certificate_serial(port, context) == first_serial

        # Once the files are fixed, they are used.
        for name in ("cert.pem", "key.pem", "ca.pem"):
            _replace(tmp_path / "n1" / name, (good / name).read_bytes())
        files.install(*pki.node("n1"))
        await eventually(lambda: reloader.counts.reloads["ok"] >= 1)
        assert await certificate_serial(port, context) != first_serial
        assert alarm[-1] is None


async def test_files_replaced_in_sequence_reload_without_warning(tmp_path: Path) -> None:
    pki = Pki(tmp_path / "ca")
    files = CertificateFiles(tmp_path / "n1", pki, "n1")
    reloader = CertificateReloader(files.server, "n1", check_s=60.0, settle_s=0.3)
    cert, key = pki.node("n1")

    with capture_logs() as logs:
        _replace(files.cert, cert.read_bytes())
        refreshing = asyncio.ensure_future(reloader.refresh())
        await asyncio.sleep(0.1)  # within settle_s
        _replace(files.key, key.read_bytes())
        await refreshing

    assert reloader.counts.reloads == {"ok": 1, "failed": 0}
    assert all(line["log_level"] == "info" for line in logs)


async def test_refresh_now_reloads_immediately(tmp_path: Path) -> None:
    pki = Pki(tmp_path / "ca")
    files = CertificateFiles(tmp_path / "n1", pki, "n1")
    reloader = CertificateReloader(files.server, "n1", check_s=3_600.0)
    reloader.start()

    files.install(*pki.node("n1"))
    reloader.refresh_now()
    await eventually(lambda: reloader.counts.reloads["ok"] == 1)
    await reloader.close()


async def test_client_survives_ca_rotation_through_a_bundle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TLS_FILES_CHECK_S", 0.0)
    old = Pki(tmp_path / "old")
    new = Pki(tmp_path / "new")
    files = CertificateFiles(tmp_path / "n1", old, "n1")
    client_files = CertificateFiles(tmp_path / "me", old, "me")
    client_files.install(*old.client())
    reloader = reloader_for(files)
    async with https_server(reloader) as (endpoint, _), AsyncClient([endpoint], tls=client_files.tls) as client:

        async def assert_served() -> None:
            await client.put(b"k", b"v")
            async with AsyncClient([endpoint], tls=client_files.tls) as another:
                await another.put(b"k", b"v")

        async def apply_step(step: int) -> None:
            await eventually(lambda: reloader.counts.reloads["ok"] >= step)
            await assert_served()

        await assert_served()

        # Both sides trust both CAs, then get new certificates, and then drop the old CA.
        files.trust(old, new)
        await apply_step(1)
        client_files.trust(old, new)
        await assert_served()

        files.install(*new.node("n1"))
        await apply_step(2)
        client_files.install(*new.client())
        await assert_served()

        files.trust(new)
        await apply_step(3)
        client_files.trust(new)
        await assert_served()
        assert client.retries == 0

        # Anything that relies only on the old CA is now refused.
        with pytest.raises(CannotConnect, match="rejected this side's certificate"):
            async with AsyncClient([endpoint], tls=Tls(str(new.ca), *map(str, old.client())), timeout_s=1.0) as late:
                await late.put(b"k", b"v")


async def test_a_client_whose_certificate_changes_closes_its_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "TLS_FILES_CHECK_S", 0.0)
    pki = Pki(tmp_path / "ca")
    client_files = CertificateFiles(tmp_path / "me", pki, "me")
    metrics = Metrics()
    client_files.install(*pki.client())
    async with (
        https_server(reloader_for(CertificateFiles(tmp_path / "n1", pki, "n1")), metrics) as (endpoint, _),
        AsyncClient([endpoint], tls=client_files.tls) as client,
    ):
        await asyncio.gather(*[client.get(b"k") for _ in range(5)])
        assert "kv_http_connections 5.0" in metrics.exposition("")[0].decode()

        client_files.install(*pki.client("again"))
        await client.get(b"k")
        await eventually(lambda: "kv_http_connections 1.0" in metrics.exposition("")[0].decode())


async def test_client_reports_every_tls_refusal_as_not_sent(tmp_path: Path) -> None:
    pki = Pki(tmp_path / "ca")
    foreign_pki = Pki(tmp_path / "stranger")
    files = CertificateFiles(tmp_path / "n1", pki, "n1")
    async with https_server(reloader_for(files)) as (endpoint, _):
        cases = {
            "not issued by a trusted CA": foreign_pki.tls("eve"),
            "the other side rejected": pki.tls(),  # no certificate
            "rejected this side's certificate": Tls(str(pki.ca), *map(str, foreign_pki.client())),
        }
        for words, tls in cases.items():
            async with AsyncClient([endpoint], tls=tls) as client:
                with pytest.raises(CannotConnect, match=words):
                    await client.put(b"k", b"v")

    issued = authority.make_node(pki.directory, "n1", ["kv.example"], force=True)
    files.install(issued.cert, issued.key)
    async with (
        https_server(reloader_for(files)) as (endpoint, _),
        AsyncClient([endpoint], tls=pki.tls("alice")) as client,
    ):
        with pytest.raises(CannotConnect, match="for another name"):
            await client.put(b"k", b"v")


def test_node_does_not_start_with_unusable_files(tmp_path: Path) -> None:
    pki = Pki(tmp_path / "ca")
    files = CertificateFiles(tmp_path / "n1", pki, "n1")
    with pytest.raises(BadCertificates, match="this node is n2"):
        CertificateReloader(files.server, "n2")

    encrypted = tmp_path / "encrypted.pem"
    encrypted.write_bytes(with_passphrase(files.key))
    with pytest.raises(BadCertificates, match="without a passphrase"):
        CertificateReloader(files.server._replace(key=str(encrypted)), "n1")

    _replace(files.ca, files.cert.read_bytes())
    with pytest.raises(BadCertificates, match="none of a CA"):
        CertificateReloader(files.server, "n1")
    with pytest.raises(BadCertificates, match="No such file"):
        CertificateReloader(files.server._replace(cert=str(tmp_path / "none.pem")), "n1")
