"""A run fails if a recovery from copies of its disks loses writes without saying so."""

from contextlib import closing
from unittest.mock import Mock, patch

import pytest

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.invariants import recovery
from kvjepsen.simulator.planning.plan import DAMAGE, PUT, Operation, Schedule
from kvjepsen.simulator.running.run import run
from kvstore.encryption.envelope import NO_KEYS
from kvstore.node.recovery import log_replay, survivors
from kvstore.node.recovery.survivors import Unrecoverable
from kvstore.testing import SimCluster
from tests.support.store.sim_levels import write


def check_recoveries():
    with closing(SimCluster(("n1", "n2", "n3"), seed=1)) as cluster, patch.object(recovery, "_RECOVERIES", 12):
        recoveries = recovery.Recoveries(cluster)
        cluster.start_all()
        for number in range(6):
            cluster.run_for(1.0)
            write(cluster, "n1", b"%d" % number, b"value")
        recoveries.check(NO_KEYS)


def test_correct_recoveries_pass():
    with patch.object(recovery, "recover_state", wraps=recovery.recover_state) as recover:
        check_recoveries()

    assert {len(call.args[1]) for call in recover.call_args_list} == {1, 2, 3}
    assert any(call.kwargs.get("skip_bad_entries") for call in recover.call_args_list)


def test_recovery_that_reads_only_one_log_is_noticed():
    bug = patch.object(log_replay, "merge_logs", lambda directories: survivors.merge_logs(directories[:1]))
    with bug, pytest.raises(Violation, match="has lost a committed entry"):
        check_recoveries()


def test_recovery_that_ignores_an_unreadable_tail_is_noticed():
    bug = patch.object(survivors, "_may_be_ahead", return_value=False)
    with bug, pytest.raises(Violation, match="without saying so"):
        check_recoveries()


def test_run_with_damaged_files_tries_a_recovery():
    writes = (Operation(1.0, PUT, "k0", "n1", "quorum", condition=None, size=20, timeout_s=1.0),) * 6
    plan = Schedule(seed=1, tight=False, nodes=("n1",), spares=(), faults=(), clients=(writes,))._replace(
        storage=(DAMAGE,)
    )
    with patch.object(log_replay, "merge_logs", side_effect=survivors.Unrecoverable("refused")):
        assert "Unrecoverable: refused" in run(plan).problem


def check_idle_recoveries(started):
    with closing(SimCluster(["n1", "n2", "n3"])) as cluster:
        recoveries = recovery.Recoveries(cluster)
        for name in started:
            cluster.start(name)
        cluster.run_for(recovery._COPIES_UNTIL_S + 0.1)
        recoveries.check(NO_KEYS)


def test_recovery_may_be_refused_only_if_the_survivors_hold_nothing(monkeypatch):
    refuse = Mock(side_effect=Unrecoverable("no data"))
    monkeypatch.setattr(recovery, "recover_state", refuse)

    check_idle_recoveries(["n1"])  # one founder alone elects no leader
    refuse.assert_called()

    with pytest.raises(Unrecoverable):
        check_idle_recoveries(["n1", "n2", "n3"])
