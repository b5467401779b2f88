"""The nodes of a run get the disks and sizes that its report names."""

from pathlib import Path

import pytest

from kvjepsen.programs import fault_agent
from kvjepsen.run.nodes import Nodes
from kvjepsen.run.plan import Plan


def installation(folder: Path, interface: int) -> Path:
    """The `kv` of a virtual environment whose fault agent has this interface."""
    python = folder / "python"
    python.write_text(f"#!/bin/sh\necho {interface}\n")
    python.chmod(0o700)
    return folder / "kv"


def test_default_nodes_have_held_disks_and_small_sizes():
    nodes = Nodes(Plan(), None, None)

    assert {"KV_HELD_DISK", "KV_SMALL_SIZES", "KV_SNAPSHOT_LOG_BYTES"} <= nodes.environment(None).keys()
    changed = {setting.name: setting for setting in nodes.changed_settings()}
    assert {"SEGMENT_BYTES", "snapshot_log_bytes", "history_revisions_max"} <= changed.keys()
    assert all(setting.value < setting.default for setting in changed.values())
    assert nodes.not_applied() == []


def test_nodes_can_be_those_of_a_user():
    nodes = Nodes(Plan(faults=("kill",), held_disks=False, production_sizes=True), None, None)

    assert (nodes.environment(None), nodes.changed_settings(), nodes.not_applied()) == ({}, [], [])


@pytest.mark.parametrize(("why_no_mounts", "held"), [("", False), ("mounting needs root", True)])
def test_power_loss_holds_real_disks_if_no_image_can_be_mounted(monkeypatch, why_no_mounts, held):
    monkeypatch.setattr("kvjepsen.run.nodes.why_no_mounts", lambda: why_no_mounts)

    assert Nodes(Plan(faults=("power",), held_disks=False), None, None).held_disks is held


@pytest.mark.parametrize("has_python", [True, False])
def test_release_without_the_same_agent_runs_as_it_is_and_says_so(tmp_path, has_python):
    kv = installation(tmp_path, fault_agent.INTERFACE + 1) if has_python else tmp_path / "kv"
    nodes = Nodes(Plan(), None, kv)

    assert nodes.program(tmp_path / "out") == str(kv)
    assert nodes.environment(None).keys() == {"KV_SNAPSHOT_LOG_BYTES", "KV_LOG_KEEP_BYTES"}
    assert nodes.not_applied() == ["held disks", "small segments and history"]


def test_installation_with_the_same_agent_runs_under_it(tmp_path):
    nodes = Nodes(Plan(), None, installation(tmp_path, fault_agent.INTERFACE))
    (tmp_path / "out").mkdir()

    script = Path(nodes.program(tmp_path / "out")).read_text()

    assert f"{tmp_path / 'python'}" in script
    assert fault_agent.PROGRAM in script
    assert (nodes.held_disks, nodes.not_applied()) == (True, [])
