"""The commands of docs/guides/keyspace.md run from top to bottom on a real node."""

import pytest

from tests.support.pages import blocks, run_commands

pytestmark = pytest.mark.long


def test_the_commands_of_the_page_run_from_top_to_bottom(tmp_path):
    commands = [block.text for block in blocks("docs/guides/keyspace.md")]
    _, read, _, usage, _, deleted = run_commands(commands, tmp_path, patience_s=500.0)
    assert "17\n18\n" in read
    assert "shop/cart:ada\thash\t1\t" in read
    assert usage.startswith("4 keys, ")
    assert "1 key removed, revision" in deleted
    assert deleted.endswith("3 keys removed\n")
