"""The state as a later page of a list or a dump sees it.

- Strings are those of the revision of the first page, with what remains of the deadlines that they had then.
- Collections and streams have no history, and are seen as they are now. A collection is left out if its name held a
  string at that revision, since a name cannot hold both.
- Leases have no history either. A string has its lease as that is now, and is left out if it has ended with the lease.
- If a string has lost its lease earlier, and that has ended, it has the key's present lease. Without one, or if the
  key was deleted meanwhile, it has the time that its lease had left (H7 of `history`).
- A page whose strings have not changed since the revision needs no history.
"""

from functools import partial
from typing import Any, Final, cast

from kvstore.errors import Compacted
from kvstore.model.commands import NO_LEASE
from kvstore.model.dumps import KeyInfo, KeyPart
from kvstore.model.primitives import successor
from kvstore.model.results import Record
from kvstore.node.queries import past_overrides
from kvstore.state.machine import Machine
from kvstore.state.past import PastOverrides
from kvstore.state.views.inventory import Position, past_remaining_ms

_TOO_OLD: Final = (
    "so much has changed since the first page that its revision can no longer be read. Start again, or "
    "read the store at one moment: kv snapshot save FILE, and then kv snapshot get FILE KEY"
)


class PinnedState:
    """The state at `revision`, valid until the next entry is applied. What is read from it must pass `visible`."""

    def __init__(self, machine: Machine, revision: int) -> None:
        self._revision = revision
        self._past: PastOverrides | None
        try:
            self._past = past_overrides(machine, revision, continued=True)
        except Compacted:
            self._past = None
        self.machine = cast(Machine, _MachineWithPastStrings(machine, self._past)) if self._past else machine

    def visible[Key: (KeyInfo, KeyPart)](
        self, page: list[Key], first: Position, following: Position | None, end: bytes | None
    ) -> list[Key]:
        """`page` without the keys that are left out. Raises Compacted.

        It was read from `machine`, from `first` up to `following`, or else up to the `end` of the range.
        """
        past = self._past
        if past is not None:
            return [item for item in page if item.key not in past or self._is_visible(item, past)]

        page_end = end if following is None else successor(following.name)
        if not self.machine.is_unchanged(self._revision, first.name, page_end):
            raise Compacted(_TOO_OLD, read=True)
        return page

    def _is_visible(self, item: KeyInfo | KeyPart, past: PastOverrides) -> bool:
        if item.type == "string":
            return not item.lease or item.lease in self.machine.leases
        return item.type == "stream" or past[item.key] is None


class _MachineWithPastStrings:
    """A view of the state machine in which the strings are those of a past revision."""

    def __init__(self, machine: Machine, past: PastOverrides) -> None:
        self._machine = machine
        self._past = past
        self.range = partial(machine.range, overrides=past)
        self.string_names = partial(machine.string_names, overrides=past)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._machine, name)

    def get(self, key: bytes) -> Record | None:
        present = self._machine.get(key)
        record = self._past.get(key, present)
        if record is None or not record.lease or record.lease in self._machine.leases:
            return record
        if key not in self._past.expiries:
            return record  # it has ended with its lease, and is left out
        if present is None or present.create_revision != record.create_revision:
            return record._replace(lease=NO_LEASE)
        return record._replace(lease=present.lease)

    def remaining_ms(self, name: bytes, now_ms: int, *, stream: bool) -> int | None:
        if stream or self._past.get(name) is None:
            return self._machine.remaining_ms(name, now_ms, stream=stream)
        return past_remaining_ms(self._machine, self._past, name, now_ms)
