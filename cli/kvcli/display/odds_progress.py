"""The progress of `kv chaos odds`. A run takes minutes, so it is shown in a log too."""

import math
from typing import Final

from kvcli import output
from kvcli.display.progress import Progress

_LINE_INTERVAL_S: Final = 10.0


class LoggedProgress(Progress):
    """Without a terminal, prints a line for the first unit, and then one every few seconds."""

    _printed_s = -math.inf

    def advance(self, size: int = 0, units: int = 1) -> None:
        """Count more units."""
        super().advance(size, units)
        if not output.shows_progress() and self.seconds - self._printed_s >= _LINE_INTERVAL_S:
            self._printed_s = self.seconds
            self.message(f"{self._verb} {self.keys:,} of {self._total:,} {self._unit} in {self._printed_s:.0f} s")
