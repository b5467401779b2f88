"""The revisions and ids of a restored cluster continue from its first leader's clock."""

import pytest

from kvstore.model.auth import AUTH_ENABLE
from kvstore.model.commands import auth, grant, open_session, put, set_setting
from kvstore.model.features import FEATURE_LEVEL, LINEAGE
from kvstore.model.lineage import RESTORED_MS, began_ms
from kvstore.model.operations import OPERATIONS
from kvstore.state.effects import new_cluster
from kvstore.state.effects.new_cluster import REVISIONS_SKIPPED
from kvstore.state.machine import Machine
from tests.support.store.machines import apply, load, new_machine

NOW_MS = 1_800_000_000_000


def cluster_at(level):
    machine = Machine()
    apply(machine, set_setting(FEATURE_LEVEL, level), put(b"k", b"v"), at=7)
    return machine


def restored(backup, wall_ms):
    machine = load(backup.snapshot())
    machine.reset_for_new_cluster()
    apply(machine, set_setting(FEATURE_LEVEL, LINEAGE), set_setting(RESTORED_MS, wall_ms))
    return machine


def next_numbers(machine):
    apply(machine, put(b"k", b"v"), grant(5_000))
    return machine.revision, max(machine.leases), apply(machine, open_session())[0].revision


@pytest.mark.parametrize("level", [LINEAGE - 1, LINEAGE])
def test_numbers_rise_whichever_backup_is_restored_next(level):
    clusters = [cluster_at(level)]
    last = next_numbers(clusters[0])

    for second, source in enumerate([0, 0, 2, 2, 4, 1, 0]):
        clusters.append(restored(clusters[source], NOW_MS + 1_000 * second))
        numbers = next_numbers(clusters[-1])
        assert max(*last, REVISIONS_SKIPPED) < min(numbers) < 1 << 47
        last = numbers


@pytest.mark.parametrize("wall_ms", [1, NOW_MS - 1_000, 1 << 62])
def test_wrong_clock_neither_lowers_nor_overflows_the_revision(wall_ms):
    backup = restored(cluster_at(LINEAGE), NOW_MS)
    assert backup.revision + REVISIONS_SKIPPED <= restored(backup, wall_ms).revision <= 1 << 52


def test_only_the_first_leaders_clock_counts():
    machine = restored(cluster_at(LINEAGE), NOW_MS)
    revision = machine.revision
    for member in (load(machine.snapshot()), machine):
        apply(member, set_setting(RESTORED_MS, NOW_MS + 500))
        assert (member.revision, began_ms(member.settings)) == (revision, NOW_MS)


def test_cluster_that_has_served_under_a_hold_keeps_its_history():
    machine = cluster_at(LINEAGE - 1)
    machine.reset_for_new_cluster()
    apply(machine, put(b"k", b"w"), set_setting(FEATURE_LEVEL, LINEAGE), set_setting(RESTORED_MS, NOW_MS))
    assert machine.revision == 2 + REVISIONS_SKIPPED
    assert machine.get_at(b"k", machine.revision - 1).value == b"v"


def test_upgrade_is_not_taken_for_the_founding():
    upgraded = cluster_at(LINEAGE - 1)
    apply(upgraded, set_setting(FEATURE_LEVEL, LINEAGE), at=9)
    assert (began_ms(cluster_at(LINEAGE).settings), began_ms(upgraded.settings)) == (7, 0)


def test_leader_needs_no_user_to_commit_its_clock_and_no_client_may():
    backup = cluster_at(LINEAGE)
    apply(backup, auth(AUTH_ENABLE, bytes(32), b"record"))
    assert restored(backup, NOW_MS).revision > REVISIONS_SKIPPED

    op = set_setting(RESTORED_MS, NOW_MS)
    assert not OPERATIONS[type(op)].within_limits(op)


def test_revisions_are_skipped_although_the_clock_gives_exactly_the_restored_one():
    contents = new_machine().contents
    contents.revision = 5_000
    new_cluster.reset_for_new_cluster(contents)
    new_cluster.complete_restore(contents, new_cluster._EPOCH_MS + 5)
    assert contents.revision == 5_000 + new_cluster.REVISIONS_SKIPPED
