"""The bytes of a write on each path of each protocol, for clients of a simulated cluster that leave at any moment."""

import asyncio
import base64
import json
import re

import hiredis
from hpack import Encoder

from kvstore.etcd.grpc import framed
from kvstore.etcd.proto.rpc_pb2 import LeaseGrantRequest, PutRequest
from kvstore.net.http2 import frames

CANCEL = frames.rst_stream(stream=1, code=8)
"""Cancels the call of an HTTP/2 connection."""

_PING = re.compile(re.escape(frames.frame(frames.PING, 0, 0, bytes(8))[: frames.HEAD_BYTES]) + b"(.{8})", re.DOTALL)
_FOR_AIOHTTP = "Connection: close\r\n"


def _http(token, line, body, headers=""):
    text = json.dumps(body)
    if token:
        headers += f"Authorization: Bearer {token}\r\n"
    request = f"{line} HTTP/1.1\r\nHost: node\r\nContent-Length: {len(text)}\r\n{headers}\r\n{text}"
    return line.split("/")[1], request.encode()


def _http2(token, path, content_type, body):
    fields = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "node", "content-type": content_type}
    if token:
        fields["authorization"] = token
    head = frames.header_frames(1, Encoder().encode(fields), ends=False)
    return "v3", frames.PREFACE + frames.settings({}) + head + frames.frame(frames.DATA, frames.END_STREAM, 1, body)


def grpc_call(token, method, message):
    """The API, and the bytes of a connection that makes this one call."""
    return _http2(token, f"/etcdserverpb.{method}", "application/grpc", framed(message.SerializeToString()))


def _redis(*commands):
    return "redis", b"".join(hiredis.pack_command(tuple(command.split())) for command in commands)


def writes_of(key, token=""):
    """By the name of a path: the API, and a request that writes `key` or grants a lease. Redis takes no `token`."""
    put = {"op": "put", "key": key, "value": "1"}
    etcd_put = {"key": base64.b64encode(key.encode()).decode()}
    return {
        "HTTP put": _http(token, f"PUT /v1/kv/{key}", body=1),
        "HTTP batch": _http(token, "POST /v1/batch", {"ops": [put, {"op": "get", "key": key}]}),
        "HTTP transaction": _http(token, "POST /v1/txn", {"then": [put]}),
        "HTTP lease": _http(token, "POST /v1/leases", {"ttl_seconds": 600}),
        "HTTP event": _http(
            token,
            f"POST /v1/streams/{key}",
            body=1,
            headers="ce-specversion: 1.0\r\nce-type: t\r\nce-source: s\r\nce-id: 1\r\n",
        ),
        "aiohttp put": _http(token, f"PUT /v1/kv/{key}", body=1, headers=_FOR_AIOHTTP),
        "aiohttp transaction": _http(token, "POST /v1/txn", {"then": [put]}, _FOR_AIOHTTP),
        "gateway put": _http(token, "POST /v3/kv/put", etcd_put),
        "gateway transaction": _http(token, "POST /v3/kv/txn", {"success": [{"request_put": etcd_put}]}),
        "HTTP/2 gateway put": _http2(token, "/v3/kv/put", "application/json", json.dumps(etcd_put).encode()),
        "HTTP/2 gRPC put": grpc_call(token, "KV/Put", PutRequest(key=key.encode())),
        "HTTP/2 gRPC lease": grpc_call(token, "Lease/LeaseGrant", LeaseGrantRequest(TTL=600)),
        "Redis SET": _redis(f"SET {key} 1"),
        "Redis SETEX": _redis(f"SETEX {key} 600 1"),
        "Redis INCR": _redis(f"INCR {key}"),
        "Redis APPEND": _redis(f"APPEND {key} 1"),
        "Redis event": _redis(f"XADD {key} * field 1"),
        "Redis pipeline": _redis(f"INCR {key}", f"INCR {key}"),
        "Redis MULTI": _redis("MULTI", f"SET {key} 1", "EXEC"),
    }


class RawClient(asyncio.Protocol):
    """A connection to one API of the node `name`. `protocols` is the cluster's `ProtocolHosts`."""

    def __init__(self, protocols, name, api):
        self.received = b""
        self.answers_pings = True
        self._last_ping_end = 0
        host = protocols._accepting_host(name)
        server = host.server if api == "redis" else host.apis[api]
        self.socket = protocols._open_socket(host, server.listener, (f"client{len(host.sockets)}", 1))
        self.socket.attach(self)

    def data_received(self, data):
        self.received += data
        if not self.answers_pings:
            return

        for ping in _PING.finditer(self.received, self._last_ping_end):  # every HTTP/2 client has to answer them
            self._last_ping_end = ping.end()
            self.socket.write(frames.frame(frames.PING, frames.ACK, 0, ping[1]))
