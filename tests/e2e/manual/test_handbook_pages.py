"""The pages about single incidents are true: their commands run from top to bottom on real nodes."""

import re

import pytest

from tests.support.pages import blocks, run_commands

pytestmark = pytest.mark.long

PATIENCE_S = 500.0  # on a busy machine


def run_page(name, directory):
    commands = [block.text for block in blocks(f"docs/runbooks/{name}.md") if block.language == "sh"]
    return run_commands(commands, directory, PATIENCE_S)


def test_a_deleted_prefix_is_restored_from_the_history_and_from_a_backup(tmp_path):
    deleted, _, from_history, from_backup = run_page("deleted-prefix", tmp_path)
    assert "1,501 keys removed" in deleted.replace("1501", "1,501")
    assert from_history.endswith("\n1501\n")
    assert from_backup.endswith("\n1501\n")


def test_a_leaked_password_is_replaced(tmp_path):
    _, changed, audited, rotated = run_page("leaked-password", tmp_path)
    assert "exit code 6: the stolen token is void" in changed
    assert '"keys": ["app/color"]' in audited
    assert "apps" in rotated


def test_a_cluster_moves_to_new_members(tmp_path):
    *_, moved = run_page("moving-a-cluster", tmp_path)
    assert "red" in moved
    assert re.findall(r"^(\w+) +(?:leader|follower) +yes", moved, re.MULTILINE) == ["new1", "new2", "new3"]
