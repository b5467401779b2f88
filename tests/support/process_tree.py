"""The processes that a process has started, according to Linux's /proc."""

from contextlib import suppress
from pathlib import Path


def children(pid: int) -> list[int]:
    """The child processes of all threads of `pid`; none if it has ended."""
    found: list[int] = []
    with suppress(FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                found += map(int, (thread / "children").read_text().split())
    return found


def with_descendants(pid: int) -> list[int]:
    """`pid`, followed by its children, their children, and so on."""
    return [pid, *(each for child in children(pid) for each in with_descendants(child))]
