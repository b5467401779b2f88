"""The shell's history file, and which lines are saved."""

import os
import re
from pathlib import Path
from typing import Final

from kvcli import limits
from kvstore.util.urls import without_passwords

_SECRET: Final = re.compile(r"passw|passphrase|token|secret", re.IGNORECASE)


def path() -> Path:
    """The file's XDG path. Its directory may not exist."""
    state = os.environ.get("XDG_STATE_HOME")
    base = Path(state) if state and os.path.isabs(state) else Path.home() / ".local" / "state"
    return base / "kv" / "history"


def worth_keeping(line: str) -> bool:
    """Whether to save a line: not if it begins with a space or may contain a secret."""
    return (
        bool(line.strip())
        and not line[0].isspace()
        and _SECRET.search(line) is None
        and without_passwords(line) == line
    )


def prepare(file: Path) -> None:
    """Create `file` with mode 0600, or trim it to its newest lines. Raises OSError."""
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(file, os.O_RDWR | os.O_CREAT, 0o600)
    with os.fdopen(descriptor, "r+b") as opened:
        os.fchmod(descriptor, 0o600)
        lines = opened.read().split(b"\n")
        if len(lines) > limits.SHELL_HISTORY_LINES_MAX:
            opened.seek(0)
            opened.write(b"\n".join(lines[-limits.SHELL_HISTORY_LINES_MAX :]))
            opened.truncate()
