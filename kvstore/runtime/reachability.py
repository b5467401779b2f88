"""The check, at the start of a node, that other machines can reach the addresses that it listens on and advertises.

Debian and Ubuntu map a machine's own name to 127.0.1.1 in /etc/hosts. A node that listens on that name would be
reachable from its own machine only. Listening on every interface instead could expose it on a network that the operator
did not mean, so it is left to them.
"""

import asyncio
import socket
from collections.abc import Iterable
from typing import Final
from urllib.parse import urlsplit

import structlog

from kvstore.config import Address, ConfigError, ServerConfig

log = structlog.get_logger("kvstore.server")

_LOOKUP_S_MAX: Final = 2.0


async def check(config: ServerConfig) -> None:
    """Logs a warning for each protocol that listens on loopback only, and is not meant to. Raises ConfigError if that
    keeps the other members out.
    """
    listeners = config.listeners
    resolved = await _resolve_all(address.host for address in listeners.values())
    loopback = {protocol for protocol, address in listeners.items() if _is_loopback(resolved[address.host])}

    for protocol in sorted(loopback):
        listen = listeners[protocol]
        setting = "listen" if protocol == "http" else f"listen_{protocol}"
        if listen.is_loopback:
            continue

        problem = (
            f"{setting}: {listen.host} is {resolved[listen.host][0]} on this machine (see /etc/hosts), a loopback "
            f"address that no other machine can reach. Set {setting} to 0.0.0.0:{listen.port} or to this machine's own "
            f"address, and advertise to {listen.host}"
        )
        is_direct = not config.peers_fixed and config.advertised(protocol) == listen
        if protocol == "peer" and is_direct and await _has_remote_members(config):
            raise ConfigError(problem)
        log.warning("listens_on_loopback", advice=problem)

    if config.peers or config.join:
        _check_advertised_peer(config)


def _check_advertised_peer(config: ServerConfig) -> None:
    advertised = config.advertised("peer")
    if advertised.is_wildcard:
        advice = (
            f"members that are added later cannot find this node: add {config.name}=HOST:{advertised.port} to peers"
        )
        log.warning("own_address_unknown", advertised=str(advertised), advice=advice)
    elif config.listen_peer.is_loopback and not advertised.is_loopback:
        advice = f"unless a proxy forwards {advertised} to {config.listen_peer}, set listen_peer to 0.0.0.0:PORT"
        log.warning("listens_on_loopback", advice=advice)


async def _has_remote_members(config: ServerConfig) -> bool:
    hosts = [address.host for address in config.peers.values()]
    hosts += [urlsplit(url.strip()).hostname or "" for url in config.join.split(",") if url]
    return any(addresses and not _is_loopback(addresses) for addresses in (await _resolve_all(hosts)).values())


def _is_loopback(addresses: list[str]) -> bool:
    return bool(addresses) and all(Address(address, 0).is_loopback for address in addresses)


async def _resolve_all(hosts: Iterable[str]) -> dict[str, list[str]]:
    distinct = list(set(hosts))
    return dict(zip(distinct, await asyncio.gather(*map(_resolve, distinct)), strict=True))


async def _resolve(host: str) -> list[str]:
    """The addresses of `host`; none if the lookup fails or is slow."""
    try:
        async with asyncio.timeout(_LOOKUP_S_MAX):
            answers = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return []
    return [str(address[0]) for *_, address in answers]
