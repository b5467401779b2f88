"""Every command of `kv`, run in this process."""

import io
import sys

import pytest

from kvcli import main, reference

COMMAND_TREE = {path: command for path, command, _ in reference.walk()}


def kv(*arguments: str, columns: int = 200) -> tuple[int, str]:
    """Run `kv` in this process on a terminal of the given width; return its exit code and output."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COLUMNS", str(columns))
        patch.setattr(sys, "stdout", io.TextIOWrapper(io.BytesIO(), encoding="utf-8"))
        code = main.run(arguments)

        assert isinstance(sys.stdout, io.TextIOWrapper)
        sys.stdout.flush()
        shown = sys.stdout.buffer
        assert isinstance(shown, io.BytesIO)
        return code, shown.getvalue().decode()
