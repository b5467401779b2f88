"""The record of which stages have passed on which commit: one JSON line for each pass."""

import json
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

FILE_NAME: Final = ".passed-stages.jsonl"


class Pass(NamedTuple):
    """A stage that has passed. `detail` is pytest's summary, or the range of seeds."""

    commit: str
    stage: str
    seconds: int
    detail: str


class Record:
    """The record of the work tree at `root`.

    A pass counts for a commit only if the work tree equals that commit both at the start of the run and at the end of
    the stage.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._path = root / FILE_NAME
        self.commit = self._head()
        self.is_clean = self._is_unchanged()

    def _git(self, *arguments: str) -> str | None:
        done = subprocess.run(["git", *arguments], cwd=self._root, capture_output=True, text=True, check=False)
        return done.stdout.strip() if done.returncode == 0 else None

    def _head(self) -> str:
        return self._git("rev-parse", "HEAD") or ""

    def _is_unchanged(self) -> bool:
        return self._git("status", "--porcelain") == "" and self._head() == self.commit

    def passes(self) -> list[Pass]:
        """Every recorded pass, oldest first."""
        passes = []
        with suppress(FileNotFoundError):
            for line in self._path.read_text(encoding="utf-8").splitlines():
                with suppress(ValueError, TypeError):  # a damaged line only means that its stage runs again
                    passes.append(Pass(**json.loads(line)))
        return passes

    def current(self) -> dict[str, Pass]:
        """The passes that hold for the work tree as it is, by stage."""
        return {each.stage: each for each in self.passes() if self.is_clean and each.commit == self.commit}

    def add(self, stage: str, seconds: int, detail: str) -> bool:
        """Record a pass. Returns False, and records nothing, if the work tree differs from the commit."""
        if not (self.is_clean and self._is_unchanged()):
            return False
        with self._path.open("a", encoding="utf-8") as file:
            print(json.dumps(Pass(self.commit, stage, seconds, detail)._asdict()), file=file)
        return True
