"""Lets an invariant follow one process: its Raft messages, the events of its trace, and the changes of its log."""

from collections.abc import Container, Mapping, Sequence
from typing import Any

from kvstore.node.base.directory import DataDirectory
from kvstore.testing import InvariantBroken, SimCluster
from kvstore.testing.cluster import SimProcess
from kvstore.transport.messages import Call, Message, Return


class Observer:
    """The base class of the invariants of one process. They only read, and so leave the run as it is."""

    def __init__(self, cluster: SimCluster, process: SimProcess, opened: DataDirectory) -> None:
        assert process.node is not None
        self.cluster = cluster
        self.process = process
        self.node = process.node
        self.engine = process.node.engine
        self.journal = opened.journal
        self.snapshots = opened.snapshots
        self.identity = opened.identity.identity

    def on_receive(self, peer: str, message: Message) -> None:
        """A Raft message has arrived. The node handles it now, or in its next step."""

    def on_send(self, peer: str, message: Message) -> None:
        """The node sends a Raft message, whether or not `peer` is connected."""

    def on_event(self, event: str, about: Mapping[str, Any]) -> None:
        """The node has added `event` to its protocol trace."""

    def on_change(self) -> None:
        """A callback has changed the node's role, term, vote, log, commit index or applied index."""

    def is_majority_with(self, others: Container[str]) -> bool:
        """Whether this node and `others` include a majority of its voters."""
        voters = self.journal.configuration.voters
        return 2 * sum(name in others or name == self.node.name for name in voters) > len(voters)

    def fail(self, rule: str, problem: str) -> None:
        """End the run because this node has broken `rule`. An exception would not do: the node could catch it."""
        # A power loss interrupts a callback, and leaves the memory of its process half changed.
        if self.cluster.error is None and not self.process.loop.is_closed():
            self.cluster.error = InvariantBroken(rule, f"{self.process.name} {problem}")


def attach(process: SimProcess, observers: Sequence[Observer]) -> None:
    """Report to `observers` all that `process` does from now on. It must have booted."""
    assert process.node is not None
    assert process.transport is not None
    assert process.monitor is not None
    receive = process.node.engine.peer_message
    send = process.transport.send

    # Messages are frequent, and most observers ignore them.
    receivers = [observer.on_receive for observer in observers if type(observer).on_receive is not Observer.on_receive]
    senders = [observer.on_send for observer in observers if type(observer).on_send is not Observer.on_send]

    def observed_receive(name: str, message: Message, more: bool = False) -> None:
        if not isinstance(message, (Call, Return)):
            for on_receive in receivers:
                on_receive(name, message)
        receive(name, message, more)

    def observed_send(peer: str, message: Message) -> bool:
        if not isinstance(message, (Call, Return)):
            for on_send in senders:
                on_send(peer, message)
        return send(peer, message)

    process.node.engine.peer_message = observed_receive  # type: ignore[method-assign]
    process.transport.send = observed_send  # type: ignore[method-assign]
    for observer in observers:
        process.node.trace.listeners.append(observer.on_event)
        if type(observer).on_change is not Observer.on_change:
            process.monitor.on_change.append(observer.on_change)
