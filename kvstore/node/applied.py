"""The applied state of a process, and everything that is notified when it changes."""

import asyncio
from collections.abc import Callable

from kvstore.node.base.request_timeouts import AppliedWaits, RequestTimeouts
from kvstore.node.clocks.expiry_clock import ExpiryClock
from kvstore.node.datatypes.streams import StreamWaits
from kvstore.node.health.health import UnavailableListeners
from kvstore.node.local.subscriber_counts import SubscriberCounts
from kvstore.node.local.token_renewals import TokenRenewals
from kvstore.node.local.watches import Watches
from kvstore.node.store import CollectionsListener
from kvstore.state.machine import Machine
from kvstore.util.memory_budget import MemoryBudget


class AppliedState:
    """Holds a process's state machine, and notifies watches and other waiters when it changes.

    It implements `MachineOwner`, and is the base class of `Node` and of the replica in a worker process. Subclasses
    call `_notify_applied` after each entry that they apply. To install a snapshot they call `_set_machine`, then
    `_notify_state_replaced`.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        deadlines: RequestTimeouts,
        machine: Machine,
        monotonic: Callable[[], float],
    ) -> None:
        self._loop = loop
        self.deadlines = deadlines
        self.budget = MemoryBudget(loop.time)
        self.subscriber_counts = SubscriberCounts()
        self.token_renewals = TokenRenewals()

        self._set_machine(machine)
        self.expiry_clock = ExpiryClock(monotonic, self)
        self.clock_ms = self.expiry_clock.now_ms

        self.watches = Watches(deadlines, self.budget, self)
        self.end_watches = self.watches.close
        self.unavailable = UnavailableListeners(loop.time)
        self.on_unavailable = self.unavailable.add
        self._stream_waits = StreamWaits(loop, deadlines, self, self.on_unavailable)
        self.wait_for_events = self._stream_waits.wait

        self._auth_revision = machine.auth.revision
        self.awaited_auth_change: tuple[int, int] | None = None
        """See NodeStore."""
        self._auth_waits = AppliedWaits()
        self._auth_listeners: list[Callable[[], None]] = []
        self._collections_listeners: list[CollectionsListener] = []

    def on_auth_changed(self, listener: Callable[[], None]) -> None:
        """Register `listener` to be called after every change of users or roles."""
        self._auth_listeners.append(listener)

    def on_collections_changed(self, listener: CollectionsListener) -> None:
        """Register `listener` to be called when a list or sorted set gains elements, or a message is published."""
        self._collections_listeners.append(listener)

    async def wait_for_auth_revision(self, auth_revision: int, *, timeout_s: float) -> None:
        """Wait until users and roles are applied up to `auth_revision`. Raises DeadlineExceeded."""
        deadline = self._loop.time() + timeout_s
        await self._auth_waits.catch_up(self.deadlines, auth_revision, self.auth.revision, deadline)

    def _set_machine(self, machine: Machine) -> None:
        self.machine = machine
        self.auth = machine.auth
        self._changes_set_aside = machine.history.set_aside
        self._streams = machine.streams
        self._collections = machine.collections

    def _skip_entry(self, index: int, term: int) -> None:
        self.machine.skip(index, term)
        self._check_auth_replayed()

    def _notify_applied(self) -> None:
        self.expiry_clock.on_applied()
        # Most entries concern none of these, so each is tested before it is called.
        if self.auth.revision != self._auth_revision:
            self._notify_auth_changed()
        if self.awaited_auth_change is not None:
            self._check_auth_replayed()
        if self.watches.active:
            self.watches.on_applied()  # entry by entry: the next one may compact the changes of this one
        if self._changes_set_aside:
            self._changes_set_aside.clear()
        if self._streams.appended:
            self._stream_waits.on_applied()
        if self._collections.filled or self._collections.published:
            self._collections.notify(self._collections_listeners)

    def _notify_state_replaced(self) -> None:
        self.expiry_clock.on_state_replaced()
        self.watches.on_applied()
        self._stream_waits.wake_all()
        for listener in self._collections_listeners:
            listener(None, ())
        self._notify_auth_changed()
        self._check_auth_replayed()

    def _await_auth_change(self, term: int, index: int) -> None:
        self.awaited_auth_change = term, index
        self._notify_auth_changed()

    def _check_auth_replayed(self) -> None:
        # An entry of a later term also ends the wait: the awaited one can no longer be committed after it.
        applied = self.machine.applied_term, self.machine.applied_index
        if self.awaited_auth_change is not None and applied >= self.awaited_auth_change:
            self.awaited_auth_change = None
            self._notify_auth_changed()

    def _notify_auth_changed(self) -> None:
        """Notify the listeners that users or roles have changed, before any later response is sent."""
        self._auth_revision = self.auth.revision
        for listener in self._auth_listeners:
            listener()
        self._auth_waits.reached(self._auth_revision)

    def _end_waits(self) -> None:
        """End all waits for the applied state, because no more entries will be applied."""
        self.watches.close()
        self._stream_waits.wake_all()
