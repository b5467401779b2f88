"""Every case in which the simulator accepts what would otherwise be a violation.

Each excuse quotes the sentence of the manual that allows it, and a test finds that sentence on its page. A case that
the manual does not allow is a fault of the store. A checker first finds the violation, and then tries the excuse:

    if is_lost(write) and not Excuse.LOST_DISK.covers(write.node in lost_disks):
        raise Violation(...)
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, unique
from typing import Final

NOT_PROMISED: Final = "internals/consistency.md#what-is-not-promised"

_uses: Final[Counter[str]] = Counter()  # a process executes one run at a time


@unique
class Excuse(Enum):
    """What is accepted, the sentence that allows it, and the section of the manual that has the sentence."""

    TWO_LEADERS = ("run ended early: two leaders after a disk copy", "a term can have two leaders")

    def __init__(self, label: str, sentence: str, section: str = NOT_PROMISED) -> None:
        self.label, self.sentence, self.section = label, sentence, section

    def use(self) -> None:
        """Count one use."""
        _uses[self.name.lower()] += 1

    def covers(self, condition: object) -> bool:
        """Return whether `condition` holds, and count one use if so."""
        if condition:
            self.use()
        return bool(condition)


@contextmanager
def counting_excuses(counts: dict[str, int]) -> Iterator[None]:
    """Store in `counts` how often each excuse was used during the block, under its name in lower case."""
    _uses.clear()
    try:
        yield
    finally:
        counts.update(_uses)
