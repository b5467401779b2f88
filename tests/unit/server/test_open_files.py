"""Raising the open file limit, tested in a subprocess so that this process keeps its own."""

import subprocess
import sys

import pytest

PROGRAM = """
import resource, sys
from kvstore.runtime.open_files import raise_limit
soft, hard, wanted = map(int, sys.argv[1:])
resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
limit = raise_limit(wanted)
print(limit, *resource.getrlimit(resource.RLIMIT_NOFILE))
"""


@pytest.mark.parametrize(
    ("soft", "hard", "wanted", "expected"), [(64, 200, 100, 100), (64, 80, 100, 80), (150, 200, 100, 150)]
)
def test_open_file_limit_is_raised_to_the_maximum_never_lowered(
    soft: int, hard: int, wanted: int, expected: int
) -> None:
    command = [sys.executable, "-c", PROGRAM, *map(str, (soft, hard, wanted))]
    done = subprocess.run(command, check=True, capture_output=True, text=True)
    assert done.stdout.split() == [str(expected), str(expected), str(hard)]
