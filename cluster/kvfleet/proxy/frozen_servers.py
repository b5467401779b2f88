"""Servers whose requests will never be answered, because their host has frozen or is cut off.

A failed check alone does not show that. An instance that is stopping refuses connections while it finishes its
requests, and one that is busy with a slow request lets its checks time out.
"""

from collections.abc import Container, Iterable, Mapping

from kvfleet.proxy.haproxy import Slot, Stats


class FrozenServers:
    """Finds the slots whose checks time out while the agent of their host is silent too."""

    def __init__(self) -> None:
        self._hosts: Mapping[Slot, str] = {}
        self._suspects: dict[Slot, str] = {}

    def set_hosts(self, hosts: Mapping[Slot, str]) -> None:
        """Set the host of each slot that gets requests. A suspected slot stays suspected until it goes to
        another host.
        """
        self._hosts = hosts
        self._suspects = {slot: host for slot, host in self._suspects.items() if hosts.get(slot, host) == host}

    def observe(self, stats: Iterable[Stats], silent: Container[str]) -> list[Slot]:
        """The slots whose requests should be ended now. `silent`: the hosts whose agents are not alive."""
        frozen = []
        for each in stats:
            slot = each.backend, each.server
            if each.timed_out and slot in self._hosts:
                self._suspects[slot] = self._hosts[slot]
            elif each.check == "" or not each.active:
                self._suspects.pop(slot, None)
            if each.active and slot in self._suspects and self._suspects[slot] in silent:
                frozen.append(slot)
        return frozen
