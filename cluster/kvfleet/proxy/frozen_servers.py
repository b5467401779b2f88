"""Detects backend servers that will never answer their pending requests, because their host has frozen or is cut off.

A failed health check alone does not prove this. A stopping instance refuses connections while it finishes its requests.
And a health check can time out merely because the instance is busy with a slow request.
"""

from collections.abc import Container, Iterable, Mapping

from kvfleet.proxy.haproxy import Slot, Stats


class FrozenServers:
    """Finds the HAProxy server slots whose health checks time out, and whose host's agent is not alive either."""

    def __init__(self) -> None:
        self._hosts: Mapping[Slot, str] = {}
        self._suspects: dict[Slot, str] = {}

    def set_hosts(self, hosts: Mapping[Slot, str]) -> None:
        """Record the host of each server slot that gets requests. A slot that is suspected of being frozen remains
        suspected until it is assigned to another host.
        """
        self._hosts = hosts
        self._suspects = {slot: host for slot, host in self._suspects.items() if hosts.get(slot, host) == host}

    def observe(self, stats: Iterable[Stats], silent: Container[str]) -> list[Slot]:
        """Update the suspected slots from HAProxy's `stats`, and return the frozen slots, whose pending requests should
        be aborted now. `silent`: the hosts whose agents are not alive.
        """
        frozen = []
        for row in stats:
            slot = row.backend, row.server
            if row.timed_out and slot in self._hosts:
                self._suspects[slot] = self._hosts[slot]
            elif row.check == "" or not row.active:
                # It passes its check, or has no request left to abort.
                self._suspects.pop(slot, None)
            if row.active and slot in self._suspects and self._suspects[slot] in silent:
                frozen.append(slot)
        return frozen
