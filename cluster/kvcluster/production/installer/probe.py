"""Requests to the HTTP ports of running nodes."""

import http.client
import json
import re
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvcluster import limits

_WILDCARD_TO_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}
# OpenSSL's X509_V_FLAG_NO_CHECK_TIME. A node whose certificate has expired may still be part of the majority.
_IGNORE_EXPIRY: Final = 0x200000
_ERRORS: Final = (OSError, http.client.HTTPException, ValueError, KeyError)


def split_address(address: str) -> tuple[str, int]:
    """The host and the port of HOST:PORT."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def member_hosts(settings: dict[str, Any]) -> dict[str, str]:
    """The host of each member that a node's settings list."""
    peers = (peer.partition("=") for peer in settings["peers"])
    return {name: split_address(address)[0] for name, _, address in peers}


def certificates_in(pem: str) -> list[bytes]:
    """The certificates of a PEM file, as DER."""
    return [ssl.PEM_cert_to_DER_cert(block) for block in re.findall(f"{ssl.PEM_HEADER}[^-]+{ssl.PEM_FOOTER}", pem)]


class Health(NamedTuple):
    """Whether a member is ready, and why no majority can count on it. A ready member may be unable to store."""

    is_ready: bool
    problem: str | None


class _Response(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: str


class Probe:
    """Reaches the local node that has these `settings`, and its peers. `client` has the files of a client certificate
    and its key, if one is needed.
    """

    def __init__(self, settings: dict[str, Any], ca: str, *client: Path) -> None:
        self._name = str(settings["name"])
        self._ca = ca
        self._client = client
        host, self._port = split_address(settings["listen"])
        self._hosts = member_hosts(settings) | {self._name: _WILDCARD_TO_LOOPBACK.get(host, host)}

    def not_ready(self, name: str) -> str | None:
        """Why this member cannot serve; None if it can."""
        health = self._health(name)
        return None if health.is_ready else health.problem

    def _health(self, name: str) -> Health:
        try:
            response = self._get(name, "/readyz")
            if response.status == 200:
                return Health(True, response.headers.get("KV-Unhealthy"))
            return Health(False, str(json.loads(response.body)["detail"]))
        except _ERRORS as error:
            return Health(False, f"port {self._port}: {error}")

    def members(self) -> dict[str, Health]:
        """The health that each member reports."""
        with ThreadPoolExecutor(len(self._hosts)) as pool:
            return dict(zip(self._hosts, pool.map(self._health, self._hosts), strict=True))

    def metrics(self, name: str) -> str:
        """The metrics of this member; empty if it does not send them."""
        try:
            status, _, body = self._get(name, "/metrics")
        except _ERRORS:
            return ""
        return body if status == 200 else ""

    def has_quorum(self, name: str) -> bool:
        """Whether this member answers a quorum read now. Its readiness may be a few seconds old."""
        try:
            return self._get(name, "/v1/settings").status == 200
        except _ERRORS:
            return False

    def certificate(self) -> bytes | None:
        """The certificate that the local node presents, as DER; None if there is no valid one."""
        try:
            with self._connect(self._name) as connection:
                return connection.getpeercert(binary_form=True)
        except _ERRORS:
            return None

    def _get(self, name: str, path: str) -> _Response:
        with closing(http.client.HTTPConnection(self._hosts[name], self._port)) as connection:
            connection.sock = self._connect(name)
            connection.request("GET", path)
            response = connection.getresponse()
            return _Response(response.status, response.headers, response.read().decode())

    def _connect(self, name: str) -> ssl.SSLSocket:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=b"".join(certificates_in(self._ca)))
        context.verify_flags |= _IGNORE_EXPIRY
        if self._client:
            context.load_cert_chain(self._client[0], self._client[-1])
        with socket.create_connection((self._hosts[name], self._port), limits.PROBE_S_MAX) as plain:
            return context.wrap_socket(plain, server_hostname=name)
