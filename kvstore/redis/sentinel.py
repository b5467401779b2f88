"""Failover for Sentinel clients: which node is "the master", and when clients have to discover it again.

The master is the leader's Redis address, which members exchange in their handshakes. Every node accepts writes, so an
outdated answer costs one hop and never a write.

The events, in the terms of consensus:

    +sdown master, -sdown master        this node has lost the leader; it has found the same one again
    +odown, +new-epoch, +switch-master  another member has been elected. +sdown always precedes them
    +sentinel                           another member has connected for the first time
    +sdown sentinel, -sdown sentinel    it has disconnected; it is back
"""

import asyncio
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from kvstore import limits
from kvstore.config import Address, parse_address
from kvstore.model.membership import Configuration, Member
from kvstore.transport.interfaces import Peer

# Discovery waits for an election for up to 1 s.
SENTINEL_ELECTION_POLL_S: Final = 0.025
SENTINEL_ELECTION_POLLS_MAX: Final = 40
# A load balancer still passes connections to a node that has just been cut off, and some clients never leave by
# themselves. Such a connection lasts long enough to get an error that names the cause, or to choose level ONE.
_CUT_OFF_CONNECTION_S_MAX: Final = 4.0
_SWEEP_INTERVAL_S: Final = 1.0

ODOWN: Final = b"+odown"
NEW_EPOCH: Final = b"+new-epoch"
SWITCH_MASTER: Final = b"+switch-master"
DEFAULT_MASTER_NAMES: Final = ("mymaster",)


class Consensus(Protocol):
    """This node's local view of the cluster; see kvstore.raft.interfaces.Engine."""

    name: str

    @property
    def term(self) -> int:
        """The current term."""

    @property
    def leader(self) -> str | None:
        """The leader's name, if it is known."""

    @property
    def configuration(self) -> Configuration:
        """The members."""

    def peer(self, name: str) -> Peer | None:
        """The handshake of a connected member; None while it is disconnected."""


class SingleNode:
    """The `Consensus` of a store that has no peers."""

    term = 0

    def __init__(self, name: str) -> None:
        self.name = name
        self.leader = name
        self.configuration = Configuration(index=0, members=(Member(name, peer="", http="", voter=True, identity=""),))

    def peer(self, name: str) -> Peer | None:
        """There are none."""
        return None


class Instance(NamedTuple):
    """A member that accepts Redis clients. Only this node's own address can be a wildcard."""

    name: str
    address: Address
    connected: bool
    sentinel_address: Address | None = None
    """Its Sentinel port, if it has one."""


class Event(NamedTuple):
    """An event about `master` or, if there is one, about the other member `sentinel`."""

    channel: bytes
    master: Instance
    sentinel: Instance | None = None
    new_master: Instance | None = None


def _advertised(written: str, member: Member) -> Address | None:
    """An address from the handshake of `member`; None if it lacks that port."""
    try:
        address = parse_address(written)
        return Address(parse_address(member.peer).host, address.port) if address.is_wildcard else address
    except ValueError:
        return None


class Sentinel:
    """The cluster as Sentinel clients see it. `names` all stand for the same master. `ready` is `NodeStore.ready`."""

    def __init__(self, consensus: Consensus, ready: Callable[[], str | None], names: Sequence[str]) -> None:
        self.consensus = consensus
        self.names = names
        self.address = Address("", 0)
        """The advertised address of this node, once it listens."""
        self.sentinel_address: Address | None = None
        self.last_master: Instance | None = None
        self._unready_reason = ready
        self._instances: dict[str, Instance] = {}  # each member as of its last handshake

        # The state of `monitor`, as of its last check.
        self._connected: dict[str, bool] = {}
        self._master_is_down = False
        self._was_ready = False
        self._next_sweep_s = -math.inf
        self._timer: asyncio.TimerHandle | None = None

    @property
    def myself(self) -> Instance:
        """This node."""
        return Instance(self.consensus.name, self.address, True, self.sentinel_address)

    def others(self) -> list[Instance]:
        """The other members with a Redis address. A disconnected one is listed with the address that it had."""
        members = (member for member in self.consensus.configuration.members if member.name != self.consensus.name)
        return [instance for member in members if (instance := self._instance(member)) is not None]

    def _instance(self, member: Member) -> Instance | None:
        peer = self.consensus.peer(member.name)
        if peer is None:
            known = self._instances.get(member.name)
            return known and known._replace(connected=False)  # None if no address of it is known

        if (address := _advertised(peer.redis, member)) is None:
            self._instances.pop(member.name, None)
        else:
            self._instances[member.name] = Instance(member.name, address, True, _advertised(peer.sentinel, member))
        return self._instances.get(member.name)

    def master(self) -> Instance | None:
        """The leader, or this node if the leader advertises no Redis address. None unless this node can serve."""
        name = self.consensus.leader
        if name is None or self._unready_reason() is not None:
            return None
        if name == self.consensus.name:
            return self.myself
        if self.consensus.peer(name) is None:
            return None
        member = self.consensus.configuration.member(name)
        return (member and self._instance(member)) or self.myself

    async def elected_master(self) -> Instance | None:
        """`master`, after waiting briefly for an election: a client that finds no master backs off for much longer."""
        for _ in range(SENTINEL_ELECTION_POLLS_MAX):
            if self.master() is not None or self._unready_reason() is not None:
                break
            await asyncio.sleep(SENTINEL_ELECTION_POLL_S)
        return self.master()

    def monitor(self, on_event: Callable[[Event], None], on_cut_off: Callable[[float], None]) -> None:
        """Until `close`, report each event. While this node cannot serve, call `on_cut_off` at intervals: the clients
        that connected until the given loop time should leave.
        """
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(limits.SENTINEL_CHECK_S, self.monitor, on_event, on_cut_off)

        was_ready = self._was_ready
        self._was_ready = self._unready_reason() is None
        if was_ready and not self._was_ready:  # the node has just been cut off: all clients should leave
            on_cut_off(math.inf)
        elif not self._was_ready and loop.time() >= self._next_sweep_s:  # it still is: so should the later ones
            self._next_sweep_s = loop.time() + _SWEEP_INTERVAL_S
            on_cut_off(loop.time() - _CUT_OFF_CONNECTION_S_MAX)

        for event in (*self._master_events(), *self._sentinel_events()):
            on_event(event)

    def _master_events(self) -> Iterator[Event]:
        old_master = self.last_master
        new_master = self.master()
        was_down = self._master_is_down
        self.last_master = new_master or old_master
        self._master_is_down = new_master is None

        if old_master is None:
            return
        if new_master is not None and new_master.address == old_master.address:
            if was_down:
                yield Event(b"-sdown", old_master)
            return
        if not was_down:
            yield Event(b"+sdown", old_master)
        if new_master is not None:
            # node-redis ignores +switch-master, and discovers again at +odown. So that waits for the new master.
            yield from (
                Event(channel, old_master, new_master=new_master) for channel in (ODOWN, NEW_EPOCH, SWITCH_MASTER)
            )

    def _sentinel_events(self) -> Iterator[Event]:
        if self.last_master is None:
            return

        others = self.others()
        was_connected = self._connected
        self._connected = {other.name: other.connected for other in others}
        for other in others:
            if other.name not in was_connected:
                yield Event(b"+sentinel", self.last_master, other)
            elif other.connected != was_connected[other.name]:
                yield Event(b"-sdown" if other.connected else b"+sdown", self.last_master, other)

    def close(self) -> None:
        """Stop monitoring."""
        if self._timer is not None:
            self._timer.cancel()
