"""The keys that a script has used, for the audit log. A script can build names that it does not declare."""

from collections.abc import Iterable, Sequence
from typing import Final

from kvstore import limits

# How many keys of a script are remembered, so that each is counted once.
AUDIT_SCRIPT_KEYS_MAX: Final = 10_000


class ScriptKeys:
    """The keys of the commands that one script has called. `refused`: how many lacked a permission."""

    __slots__ = ("_omitted", "_read", "_written", "refused")

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Forget an attempt that has lost a conflict."""
        self._written: dict[bytes, None] = {}
        self._read: dict[bytes, None] = {}
        self._omitted = 0
        self.refused = 0

    def add(self, keys: Iterable[bytes], *, writes: bool) -> None:
        """Record the keys of one command."""
        recorded = self._written if writes else self._read
        for key in keys:
            if len(recorded) < AUDIT_SCRIPT_KEYS_MAX:
                recorded[key] = None
            elif key not in recorded:
                self._omitted += 1

    def add_refused(self, keys: Iterable[bytes]) -> None:
        """Record a command that lacked a permission. Its keys matter as much as written ones."""
        self.refused += 1
        self.add(keys, writes=True)

    def listed(self, declared: Sequence[bytes]) -> tuple[list[bytes], int]:
        """The keys for the entry, and the number of all. Written ones come first, so that reads cannot hide them."""
        keys = list(self._written | dict.fromkeys(declared) | self._read)
        return keys[: limits.AUDIT_KEYS_MAX], len(keys) + self._omitted
