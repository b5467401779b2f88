"""The client resets a connection whose request has no response yet, so that its kernel does not send that later."""

import asyncio
import os
import socket
import ssl

import pytest
import uvloop

from kvstore import limits
from kvstore.client._http.pool import HttpTransport
from kvstore.client.transport import Request
from tests.support.security.pki import Pki

PUT = Request("PUT", "/v1/kv/a", "level=one", {}, None, write=True)
RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    return Pki(tmp_path_factory.mktemp("pki"))


def accept_request(listener, pki):
    """The server's end of a connection, once a request has arrived. It has TLS unless `pki` is None."""
    connection, _ = listener.accept()
    if pki is not None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*pki.node("n1"))
        context.num_tickets = 0  # unread input would turn any close into a reset
        connection = context.wrap_socket(connection, server_side=True)
    connection.recv(4096)
    return connection


def ends_with_reset(connection):
    try:
        while os.read(connection.fileno(), 4096):  # below TLS, which may report both ends alike
            pass
    except ConnectionResetError:
        return True
    return False


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("response", [b"", RESPONSE[:-1], RESPONSE], ids=["unanswered", "streaming", "answered"])
def test_only_a_connection_without_a_response_is_reset(pki, monkeypatch, run, scheme, response):
    async def request_and_leave(listener):
        endpoint = f"{scheme}://127.0.0.1:{listener.getsockname()[1]}"
        transport = HttpTransport(pki.tls())
        request = asyncio.create_task(transport.open(endpoint, PUT, begin_s=60, idle_s=60))
        connection = await asyncio.to_thread(accept_request, listener, pki if scheme == "https" else None)
        if response:
            connection.sendall(response)
        else:
            request.cancel()

        await asyncio.wait([request])
        await transport.close()
        return connection

    monkeypatch.setattr(limits, "CONNECT_S_MAX", 60)
    with socket.create_server(("127.0.0.1", 0)) as listener, run(request_and_leave(listener)) as connection:
        assert ends_with_reset(connection) == (not response)
