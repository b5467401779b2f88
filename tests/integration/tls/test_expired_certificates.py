"""The expiry date and a remedy are reported for an expired certificate: to clients, at start-up, and in the node's
alarm.
"""

import asyncio
import ssl
from types import SimpleNamespace

import pytest
from cryptography import x509

from kvstore.client import AsyncClient
from kvstore.errors import CannotConnect
from kvstore.node.base.alarms import Alarms
from kvstore.runtime.monitoring import Monitor
from kvstore.tls.certificates import BadCertificates, load
from kvstore.tls.expiry import CA_EXPIRED, explain_der, explain_pem
from tests.support.security.pki import Pki


def expiry_message(cert):
    date = x509.load_pem_x509_certificate(cert.read_bytes()).not_valid_after_utc
    return f"the certificate of n2 expired on {date:%Y-%m-%d %H:%M} UTC; renew it with 'kv cert node n2 "


async def test_client_error_names_the_certificate_and_not_the_ca(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.limits.CONNECT_S_MAX", 60.0)
    pki = Pki(tmp_path)
    cert, key = pki.node("n2", age_days=400)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert, key)
    server = await asyncio.get_running_loop().create_server(asyncio.Protocol, "127.0.0.1", 0, ssl=context)
    endpoint = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    try:
        async with AsyncClient([endpoint], tls=pki.tls(), timeout_s=60) as client:
            with pytest.raises(CannotConnect) as raised:
                await client.cluster()
    finally:
        server.close()

    assert expiry_message(cert) in str(raised.value)
    assert "--cacert" not in str(raised.value)


def test_startup_with_an_expired_certificate_is_refused(tmp_path):
    pki = Pki(tmp_path)
    files = pki.files("n2")
    cert, _ = pki.node("n2", age_days=400)
    with pytest.raises(BadCertificates) as raised:
        load(files, "n2")
    assert expiry_message(cert) in str(raised.value)


def test_running_node_raises_an_alarm_until_the_certificate_is_renewed():
    node = SimpleNamespace(name="n2", alarms=Alarms())
    monitor = Monitor(node, SimpleNamespace(time=lambda: 0.0))
    monitor._check_certificate(86_400.0)
    (alarm,) = node.alarms
    assert alarm.detail.startswith("the certificate of n2 expired on 1970-01-02 00:00 UTC; renew it")

    monitor._check_certificate(1e11)
    assert not node.alarms


def test_expiry_message_blames_the_ca_of_a_valid_certificate_and_tolerates_damage(tmp_path):
    pem = Pki(tmp_path).node("n2")[0].read_text()
    assert explain_pem(pem) == CA_EXPIRED

    der = ssl.PEM_cert_to_DER_cert(pem)
    assert explain_der(der[:40]) is explain_der(b"") is None
    for index in range(len(der)):
        message = explain_der(der[:index] + b"\xff" + der[index + 1 :])
        assert message is None or message.isascii()
