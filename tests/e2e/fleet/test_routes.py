"""Routes through a real HAProxy, as curl sees them."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.topology import free_ports
from tests.support.fleet.proxied import needs_haproxy, proxied_host
from tests.support.security.pki import Pki
from tests.support.steady import wait_for

pytestmark = [pytest.mark.long, needs_haproxy]
TLS_SETTINGS = 'listen_proxy_tls = "127.0.0.1:{tls_port}"\nproxy_certificate = "live/fullchain.pem"\n'


def install_certificate(pki: Pki, name: str, directory: Path) -> None:
    """Write a certificate and its key where certbot would."""
    (directory / "live").mkdir(exist_ok=True)
    for source, file in zip(pki.node(name), ("fullchain.pem", "privkey.pem"), strict=True):
        shutil.copy(source, directory / "live" / file)


def test_https_picks_up_new_and_renewed_certificates(kv_cluster: ClusterFactory, tmp_path: Path) -> None:
    (acme_port,) = free_ports(1)
    (tmp_path / "acme/.well-known/acme-challenge").mkdir(parents=True)
    (tmp_path / "acme/.well-known/acme-challenge/token").write_text("proof")
    acme_client = [sys.executable, "-m", "http.server", str(acme_port), "--bind", "127.0.0.1", "-d", tmp_path / "acme"]

    with proxied_host(
        tmp_path, kv_cluster(1).endpoints[0], f'{TLS_SETTINGS}proxy_acme = "127.0.0.1:{acme_port}"'
    ) as host:
        host.deploy("shop", "encrypted = true")
        with subprocess.Popen(acme_client, stderr=subprocess.DEVNULL) as process:
            try:
                wait_for(lambda: host.curl("shop", "/.well-known/acme-challenge/token") == (200, "proof"), within_s=120)
            finally:
                process.terminate()

        for issuer in ("first", "second"):
            pki = Pki(tmp_path / issuer)
            install_certificate(pki, "shop.example", tmp_path)
            trust = "--cacert", str(pki.ca)
            wait_for(lambda trust=trust: host.curl("shop", "/", *trust, tls=True)[0] == 200, within_s=120)
        assert host.curl("shop", "/", *trust, "-i", tls=True)[1].startswith("HTTP/2 200")

        forged = ["X-Forwarded-For: 10.1.1.1", "X_Forwarded_Proto: a", "Forwarded: for=a", "X-Forwarded-Prefix: /a"]
        headers = host.echo("shop", *trust, *(word for each in forged for word in ("-H", each)), tls=True)["headers"]
        assert {name: value for name, value in headers.items() if "forwarded" in name} == {
            "x-forwarded-for": "127.0.0.1",
            "x-forwarded-proto": "https",
            "x-forwarded-host": f"shop.example:{host.tls_port}",
            "x-forwarded-port": str(host.tls_port),
        }

        status, response = host.curl("shop", "/a?b=secret", "-i", "-H", "X-Forwarded-Proto: https")
        assert status == 308
        assert f"location: https://shop.example:{host.tls_port}/a?b=secret" in response
        assert host.curl("shop", "/", "-d", "a=1") == (403, "this service takes HTTPS only\n")

        log = wait_for(lambda: "status=403" in (text := host.kv("logs", "haproxy")) and text, within_s=120)
        assert '127.0.0.1 GET "shop.example" "/a" status=308' in log
        assert "secret" not in log


def test_route_enforces_timeout_body_limit_and_stickiness(kv_cluster: ClusterFactory, tmp_path: Path) -> None:
    with proxied_host(tmp_path, kv_cluster(1).endpoints[0], 'proxy_trusted = ["127.0.0.0/8"]') as host:
        host.deploy("shop", "replicas = 3\ntimeout_s = 5\nbody_mib = 1\nsticky = true")
        assert host.curl("shop", "/sleep/30")[0] == 504

        for size, status in ((1 << 20, 200), ((1 << 20) + 1, 413)):
            (tmp_path / "body").write_bytes(bytes(size))
            assert host.curl("shop", "/", "--data-binary", "@body")[0] == status
        assert host.curl("shop", "/", "-d", "a", "-H", "Transfer-Encoding: chunked")[0] == 411

        assert len({host.echo("shop")["id"] for _ in range(9)}) == 3
        assert len({host.echo("shop", "-b", "jar", "-c", "jar")["id"] for _ in range(9)}) == 1
        assert host.echo("shop", "-H", "X-Forwarded-Proto: https")["headers"]["x-forwarded-proto"] == "https"
