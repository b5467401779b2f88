"""Decides which instances of a service are returned to clients. Works from memory, even without the store.

A host is "silent" once its agent's lease has expired.

1. An instance is returned if its host last reported it healthy, and the host's agent is alive.
2. Silent hosts must not make a service unavailable: if fewer than half of the healthy instances are left, the instances
   on silent hosts are also returned, marked as such.
3. If at least two hosts, and at least a third of all hosts, are silent, the outage is taken to be wider than those
   hosts: rule 2 then applies to every service.
4. The instances of a host that has been silent for an hour are no longer returned, except during such an outage.

Lease expiry is an entry in the store's log. So while the store has no majority, no host becomes silent and responses do
not change.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from sortedcontainers import SortedKeyList

from kvfleet import limits
from kvfleet.registry.rows import Host, HostInstances, ServiceInstance

_SILENT_HOSTS_MIN: Final = 2
_SILENT_FRACTION_DIVISOR: Final = 3


def _first_index(revision: int) -> int:
    """The index of a change at `revision`. The gap to the next one is for changes that an agent makes by itself.

    After a restore, revisions have 14 digits or more. Their gaps are smaller, so that indexes stay below 2**53: a
    client in JavaScript could not send back a larger one, and its queries would never block.

    The gap is 1,000 up to a revision of about 10**12, and 10 from there on: revision 7 has the index 7,000.
    """
    return min(1_000 * revision, 10**15 + 10 * revision)


class RegisteredInstance(NamedTuple):
    """An instance, the name of its host, and whether that host's agent is alive."""

    instance: ServiceInstance
    host_name: str
    connected: bool

    def sort_key(self) -> tuple[str, str]:
        """The sort key: instance id, then host name."""
        return self.instance.id, self.host_name


@dataclass(frozen=True, slots=True)
class Service:
    """A service in the registry. `instances`: all its instances, ordered by id. `healthy`: the instances that should
    get requests. `index` increases whenever either list changes.
    """

    index: int
    instances: tuple[RegisteredInstance, ...]
    healthy: tuple[RegisteredInstance, ...]


_EMPTY_SERVICE: Final = Service(index=0, instances=(), healthy=())


class Registry:
    """An in-memory view of all services, built from the instances that each host has published in the store."""

    def __init__(self, now: Callable[[], float]) -> None:
        """`now`: any monotonic clock, in seconds."""
        self.index = 0
        """Grows with every change: `_first_index` of the store's revision, plus the changes that it has not confirmed.
        So agents that see a change give it the same index, and a new agent reuses none for another state.
        """
        self._now = now
        self._hosts: dict[str, Host] = {}
        self._by_host: dict[str, dict[tuple[str, str], RegisteredInstance]] = {}  # per host, by service and id
        self._by_service: dict[str, SortedKeyList[RegisteredInstance]] = {}
        self._silent_since: dict[str, float] = {}
        self._widespread_outage = False

        self._services: dict[str, Service] = {}  # each service as it was when it was last queried
        self._changed: dict[str, int] = {}  # the new index of each service that has changed since that query
        self._revision = 0  # the highest revision of the store so far
        self._unconfirmed: set[str] = set()  # services whose index is not based on a store revision
        self._waiters: dict[str, set[asyncio.Future[None]]] = {}  # by service; "" for the whole registry

    # -- queries

    @property
    def hosts(self) -> Mapping[str, Host]:
        """The hosts whose agents are alive."""
        return self._hosts

    @property
    def silent(self) -> list[str]:
        """The names of the silent hosts: those that have published instances at some time, and whose agent's lease has
        expired.
        """
        return sorted(self._silent_since)

    @property
    def widespread_outage(self) -> bool:
        """Whether at least two hosts, and at least a third of all hosts, are silent (their agents' leases have
        expired).
        """
        return self._widespread_outage

    def names(self) -> list[str]:
        """The sorted names of all services that have at least one instance."""
        return sorted(name for name, instances in self._by_service.items() if instances)

    def service(self, name: str) -> Service:
        """The service called `name`; an empty one if it has no instances."""
        index = self._changed.pop(name, 0)
        if index:  # built lazily: most agents are never queried for most services
            instances = tuple(self._by_service[name])
            self._services[name] = Service(index, instances, self._routable_instances(instances))
        return self._services.get(name, _EMPTY_SERVICE)

    async def wait(self, name: str, index: int, timeout_s: float) -> None:
        """Wait until the index of the service `name` differs from `index`, or until the timeout. If `name` is "", the
        index of the whole registry is used.
        """
        current_index = self.service(name).index if name else self.index
        if current_index != index:
            return

        changed = asyncio.get_running_loop().create_future()
        waiting = self._waiters.setdefault(name, set())
        waiting.add(changed)
        try:
            async with asyncio.timeout(timeout_s):
                await changed
        except TimeoutError:
            pass
        finally:
            waiting.discard(changed)

    # -- updates

    def update(
        self, hosts: Mapping[str, Host], instances: Mapping[str, HostInstances], revision: int, changed: Iterable[str]
    ) -> None:
        """Update the registry with data that was read from the store at `revision`. Only the hosts named in `changed`
        are updated, with their values in `hosts` and `instances`.
        """
        changed_services: set[str] = set()
        hosts_changed = False
        for host in changed:
            if self._hosts.get(host) != hosts.get(host):
                hosts_changed = True
            if host in hosts:
                self._hosts[host] = hosts[host]
            else:
                self._hosts.pop(host, None)

            changed_services |= self._replace_instances(host, instances.get(host))
            is_silent = host in self._by_host and host not in self._hosts
            if is_silent:
                self._silent_since.setdefault(host, self._now())
            else:
                self._silent_since.pop(host, None)
        self._advance_index(changed_services, revision, hosts_changed=hosts_changed)

    def expire_silent_hosts(self) -> list[str]:
        """Remove the hosts whose agents have been down for FLEET_HOST_EXPIRY_S, and return their names. Call it
        periodically.
        """
        if self._widespread_outage:
            return []  # the silent hosts may well be serving (rules 3 and 4)

        expired = [
            host for host, since in self._silent_since.items() if self._now() - since >= limits.FLEET_HOST_EXPIRY_S
        ]
        changed_services: set[str] = set()
        for host in expired:
            changed_services |= self._replace_instances(host, row=None)
            del self._silent_since[host]
        self._advance_index(changed_services, revision=0)  # this agent's own change, which has no revision in the store
        return expired

    def _replace_instances(self, host: str, row: HostInstances | None) -> set[str]:
        """Replace a host's instances; return the names of the services that have changed."""
        before = self._by_host.pop(host, {})
        after = {}
        connected = host in self._hosts
        if row is not None:
            after = {
                (instance.service_name, instance.id): RegisteredInstance(instance, host, connected)
                for instance in row.instances
            }
            self._by_host[host] = after

        changed = [key for key in before.keys() | after.keys() if before.get(key) != after.get(key)]
        for key in changed:
            name, _ = key
            if name not in self._by_service:
                self._by_service[name] = SortedKeyList(key=RegisteredInstance.sort_key)
            if key in before:
                self._by_service[name].remove(before[key])
            if key in after:
                self._by_service[name].add(after[key])
        return {name for name, _ in changed}

    def _advance_index(self, names: set[str], revision: int, *, hosts_changed: bool = False) -> None:
        """Assign a new index to the changed services in `names`, and wake the blocking queries that are waiting for
        them.
        """
        silent_count = len(self._silent_since)
        host_count = silent_count + len(self._hosts)
        widespread = silent_count >= _SILENT_HOSTS_MIN and silent_count * _SILENT_FRACTION_DIVISOR >= host_count
        if widespread is not self._widespread_outage:
            self._widespread_outage = widespread
            # By rule 3, this can change every service that has an instance on a silent host.
            names |= {name for host in self._silent_since for name, _ in self._by_host[host]}

        # The index of a change that this agent has made by itself may mean another state at another agent. So the
        # service gets a new index, based on the store's revision, once that has advanced.
        if revision > self._revision:
            self._revision = revision
            names = names | self._unconfirmed
            self._unconfirmed = set()
        else:
            self._unconfirmed |= names

        if not names and not hosts_changed:
            return

        self.index = max(_first_index(revision), self.index + 1)
        self._changed |= dict.fromkeys(names, self.index)

        for name in (*names, ""):  # "" is the whole registry
            for future in self._waiters.pop(name, ()):
                if not future.done():
                    future.set_result(None)

    def _routable_instances(self, instances: Sequence[RegisteredInstance]) -> tuple[RegisteredInstance, ...]:
        """The instances that should get requests: normally the healthy instances on live hosts. All healthy instances
        are returned if fewer than half of them are on live hosts, or during a widespread outage.
        """
        healthy = [registered for registered in instances if registered.instance.healthy]
        connected = [registered for registered in healthy if registered.connected]
        if self._widespread_outage or 2 * len(connected) < len(healthy):
            return tuple(healthy)
        return tuple(connected)
