"""The firewall that stops clients from bypassing HAProxy to reach the instances of services with `callers`.

1. The rules are in one nftables table, which belongs to this agent and is replaced atomically. Other ports and tables
   are never touched.
2. A port is closed before its process starts. If that fails, the process does not start. Only the ports of processes
   that this agent starts are affected: registering an instance neither closes nor opens a port.
3. The nftables table is checked every few seconds, and restored if another program has flushed it. It stays in place
   when the agent exits.
4. If the agent of an allowed host is down, that host's last known address stays allowed, because its HAProxy keeps
   running.
"""

import asyncio
import ipaddress
import os
import re
import shutil
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import structlog

from kvfleet import limits
from kvfleet.deploy.releases import NO_FIREWALL, HostStatus
from kvfleet.deploy.routes import is_restricted
from kvfleet.proxy.backends import Resolver
from kvfleet.registry.agent import Agent
from kvfleet.registry.rows import ServiceInstance, validate_host_name
from kvstore.errors import BadRequest, LocalError
from kvstore.util.atomic_file import write_atomically
from kvstore.util.tasks import Tasks

log = structlog.get_logger("kvfleet")

_STATE_FILE: Final = "firewall.json"
_EXTERNAL_FIREWALL_MARKER: Final = "*"
_NFT_TIMEOUT_S: Final = 30.0


class FirewallUnavailable(LocalError):
    """The firewall does not work on this host, so ports cannot be closed."""


class _FirewallState(msgspec.Struct, frozen=True):
    """The firewall's saved state: the closed ports of each instance, and the last known address of each host that may
    connect.
    """

    ports: dict[str, tuple[int, ...]] = {}
    addresses: dict[str, str] = {}


def ruleset(table: str, ports: Iterable[int], sources: Iterable[str]) -> str:
    """Render the script for `nft -f` that replaces the nftables table `table`. It closes `ports` to all clients except
    this host and `sources`, which are addresses or networks. Raises ValueError.
    """
    rules = ["type filter hook input priority -10; policy accept;"]
    if closed := ", ".join(map(str, sorted({*ports}))):
        match = f"tcp dport {{ {closed} }}"
        without_zones = [source.partition("%")[0] for source in sorted({*sources})]  # as in "fe80::1%eth0"
        networks = [ipaddress.ip_network(source) for source in without_zones]
        rules.append(f'{match} iif "lo" accept')
        for network in networks:
            family = "ip" if network.version == 4 else "ip6"
            rules.append(f"{match} {family} saddr {network} accept")
        rules.append(f"{match} reject with tcp reset")

    chain = "".join(f"        {rule}\n" for rule in rules)
    # The table is declared first, because deleting one that does not exist would fail.
    return (
        f"table inet {table}\ndelete table inet {table}\ntable inet {table} {{\n    chain input {{\n{chain}    }}\n}}\n"
    )


async def nft(*arguments: str, text: str = "") -> str:
    """Run the program `nft` with `text` as its standard input, and return its output. Raises FirewallUnavailable."""
    program = shutil.which("nft", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")
    if program is None:
        raise FirewallUnavailable("nftables is not installed (apt-get install nftables)")

    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(program, *arguments, stdin=pipe, stdout=pipe, stderr=pipe)
    try:
        output, errors = await asyncio.wait_for(process.communicate(text.encode()), _NFT_TIMEOUT_S)
    except TimeoutError:
        process.kill()
        raise FirewallUnavailable("nft does not respond") from None

    if process.returncode:
        reason = errors.decode(errors="replace").strip().partition("\n")[0]
        raise FirewallUnavailable(f"nft fails (it needs root or CAP_NET_ADMIN): {reason}")
    return output.decode(errors="replace")


def _is_network(text: str) -> bool:
    try:
        ipaddress.ip_network(text)
    except ValueError:
        return False
    return True


class Firewall:
    """Maintains the nftables table between `start` and `stop`."""

    def __init__(
        self, agent: Agent, directory: Path, allowed: Sequence[str], is_running: Callable[[str], bool]
    ) -> None:
        """`allowed` lists who may connect: hosts of the fleet, other host names, addresses and networks. ["*"] means
        that an external firewall does the filtering. `is_running` returns whether an instance has a process. Raises
        BadRequest.
        """
        self.problem = ""
        self._agent = agent
        self._file = directory / _STATE_FILE
        self._is_running = is_running

        self._configured = bool(allowed)
        # Empty if this agent manages no table.
        self._allowed = () if _EXTERNAL_FIREWALL_MARKER in allowed else allowed
        self._names = [source for source in self._allowed if not _is_network(source)]
        for name in self._names:
            try:
                validate_host_name(name)
            except BadRequest:
                raise BadRequest(f"{name!r} is neither a host, an address nor a network such as 10.0.0.0/8") from None

        self._table = f"kv_agent_{re.sub('[^A-Za-z0-9]', '_', agent.name)[:200]}"
        self._state = _FirewallState()
        self._resolver = Resolver()
        self._loaded_ruleset = ""  # the script that was last loaded
        self._listed_ruleset = ""  # how nft listed the table right after that
        self._lock = asyncio.Lock()
        self._tasks = Tasks("firewall", essential=True)

    def report(self, status: HostStatus) -> HostStatus:
        """Return a copy of `status` that says why this host's firewall cannot protect services that restrict their
        `callers`. The reason is "" if the firewall works.
        """
        return msgspec.structs.replace(status, no_firewall=self._unavailable_reason())

    def _unavailable_reason(self) -> str:
        return self.problem if self._configured else NO_FIREWALL

    async def start(self) -> None:
        """Install the firewall rules, and start verifying them periodically. On return, `problem` is "" if the firewall
        works.
        """
        with suppress(OSError, msgspec.DecodeError):
            self._state = msgspec.json.decode(self._file.read_bytes(), type=_FirewallState)
        if self._allowed:
            await self._update()
            self._tasks.start(self._run())

    async def stop(self) -> None:
        """Stop the periodic verification of the firewall rules. The ports of running instances stay closed.
        Idempotent.
        """
        if self._tasks:
            await self._tasks.stop()
            await self._update()
            await self._resolver.close()

    async def before_start(self, instance: ServiceInstance, ports: Sequence[int]) -> None:
        """Update the firewall before an instance's process starts. If its service has `callers`, its ports are closed.
        Otherwise they are reopened, in case an earlier instance had them closed. Raises FirewallUnavailable, OSError.
        """
        restricted = is_restricted(instance.metadata)
        if restricted:
            self._save(_FirewallState(self._closed_ports() | {instance.id: tuple(ports)}, self._state.addresses))
        if self._allowed:
            await self._update()
        if restricted and (problem := self._unavailable_reason()):
            raise FirewallUnavailable(f"its port cannot be closed: {problem}")

    def _closed_ports(self) -> dict[str, tuple[int, ...]]:
        """The saved ports, by instance id, of the instances that are still registered or running."""
        registered = {instance.id for instance in self._agent.instances}
        return {key: ports for key, ports in self._state.ports.items() if key in registered or self._is_running(key)}

    def _save(self, state: _FirewallState) -> None:
        if state != self._state:
            write_atomically(self._file, msgspec.json.encode(state).decode())
            self._state = state

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(limits.FLEET_FIREWALL_CHECK_S)
            await self._update()

    async def _update(self) -> None:
        async with self._lock:
            try:
                ports = [port for instance_ports in self._closed_ports().values() for port in instance_ports]
                await self._load_ruleset(ruleset(self._table, ports, self._allowed_sources()))
                self.problem = ""
            except (FirewallUnavailable, OSError, ValueError) as error:
                if self.problem != str(error):
                    log.warning("firewall", problem=str(error))
                self.problem = str(error)

    async def _load_ruleset(self, text: str) -> None:
        """Load the script `text`, unless it is loaded already and the table has not changed since."""
        if text == self._loaded_ruleset:
            with suppress(FirewallUnavailable):
                if await nft("list", "table", "inet", self._table) == self._listed_ruleset:
                    return
            log.warning("the firewall's table was changed by something else, and is restored", table=self._table)

        self._loaded_ruleset = ""  # so that a failure below is tried again
        await nft("-f", "-", text=text)
        self._listed_ruleset = await nft("list", "table", "inet", self._table)
        self._loaded_ruleset = text

    def _allowed_sources(self) -> list[str]:
        """The addresses and networks that may connect. For a host whose agent is down, its last known address is
        used.
        """
        addresses = {}
        hosts = self._agent.registry.hosts
        for name in self._names:
            current = None
            if name not in self._agent.registry.silent:
                current = self._resolver.resolve(hosts[name].address if name in hosts else name)
            if address := current or self._state.addresses.get(name):
                addresses[name] = address

        with suppress(OSError):  # a full disk must not keep the table from being loaded
            self._save(_FirewallState(self._closed_ports(), addresses))
        networks = [source for source in self._allowed if source not in self._names]
        return [*addresses.values(), *networks]
