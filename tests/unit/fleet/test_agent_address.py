"""The address that an agent announces if none is configured."""

import socket
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from kvfleet.agent import address
from kvfleet.agent.address import UnknownAddress, detect_address

SOURCES = {"http://self": ["127.0.0.1"], "http://localhost": ["::1", "127.0.0.1"], "http://other": ["10.0.0.7"]}


@pytest.fixture
def detect(monkeypatch):
    monkeypatch.setattr(address, "_source_addresses", lambda endpoint: SOURCES.get(endpoint, []))
    monkeypatch.setattr(address, "is_own_address", lambda host: host != "10.9.9.9")
    return lambda hosts, previous: detect_address([f"http://{host}" for host in hosts.split()], previous)


@pytest.mark.parametrize(
    ("hosts", "previous", "expected", "warns"),
    [
        ("gone other", "", "10.0.0.7", False),
        ("self other", "127.0.0.1", "10.0.0.7", False),
        ("gone", "10.0.0.8", "10.0.0.8", True),
        ("self", "10.0.0.8", "10.0.0.8", True),
        ("self", "", "127.0.0.1", True),
        ("localhost", "10.0.0.8", "127.0.0.1", False),
    ],
)
def test_loopback_is_the_last_choice(detect, hosts, previous, expected, warns):
    with capture_logs() as logs:
        assert detect(hosts, previous) == expected
    assert bool(logs) == warns


@pytest.mark.parametrize("previous", ["", "127.0.0.1", "10.9.9.9"])
def test_unknown_address_is_an_error_that_systemd_retries(detect, previous):
    with pytest.raises(UnknownAddress, match="http://gone does not resolve") as raised:
        detect("self gone", previous)
    assert raised.value.exit_code not in (0, 2)


def test_failed_lookup_does_not_mean_loopback(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror))
    with pytest.raises(UnknownAddress):
        detect_address(["http://kv1:8480"], "")
