"""Skips tests that need more open files than the hard limit allows. conftest.py has raised the soft limit."""

import pytest

from kvstore.net.descriptors import current_limit

needs_many_open_files = pytest.mark.skipif(current_limit() < 1_024, reason="needs 1,024 open files: see `ulimit -Hn`")
