"""The fault agent freezes its node at the step that the command names."""

import json
import signal
from unittest import mock

import pytest

from kvjepsen.programs.fault_agent import _ActiveFaults


@pytest.mark.parametrize("syncs", [0, 1, 3])
def test_node_freezes_that_many_syncs_after_the_new_file(syncs, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(signal, "raise_signal", freeze := mock.Mock())
    (tmp_path / "command.json").write_text(json.dumps({"number": 1, "freeze_after": [".seg", syncs]}))
    faults = _ActiveFaults()
    faults.handle_command(signal.SIGUSR1, None)

    faults.on_rename("snapshots/7.snap")
    faults.on_synced()
    faults.on_rename("journal/2.seg")
    for _ in range(syncs):
        freeze.assert_not_called()
        faults.on_synced()

    freeze.assert_called_once_with(signal.SIGSTOP)
