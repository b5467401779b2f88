"""When alarms are raised and cleared, how they are counted, and which nodes they name."""

import pytest

from kvstore import limits
from kvstore.node.base.alarms import DATABASE_FULL, DATABASE_NEARLY_FULL, DIVERGENCE, Alarm, Alarms, minority_nodes
from kvstore.node.health.database_alarms import update_database_alarms
from kvstore.state.effects.eviction_policies import DatabaseUsage


@pytest.mark.parametrize(
    ("digests", "diverged"),
    [
        pytest.param({"n1": "a", "n2": "a", "n3": "a"}, [], id="all agree"),
        pytest.param({"n1": "b", "n2": "a", "n3": "a"}, ["n1"], id="first differs"),
        pytest.param({"n1": "a", "n2": "a", "n3": "b"}, ["n3"], id="last differs"),
        pytest.param(
            {"n1": "a", "n2": "b"}, ["n1"], id="tie with the leader"
        ),  # a tie: the leader's digest counts as correct
        pytest.param({"n1": "a", "n3": "b"}, ["n3"], id="tie without the leader"),
        pytest.param({"n1": "a", "n2": "b", "n3": "c"}, ["n1", "n3"], id="all differ"),
        pytest.param({"n1": "a", "n2": "b", "n3": "a", "n4": "a"}, ["n2"], id="leader differs"),
    ],
)
def test_members_that_differ_from_the_majority_are_named(digests: dict[str, str], diverged: list[str]) -> None:
    assert minority_nodes(digests, own="n2") == diverged


def test_full_table_of_alarms_accepts_only_updates() -> None:
    alarms = Alarms()
    for number in range(limits.ALARMS_MAX + 1):
        alarms.set(Alarm(DIVERGENCE, f"n{number}", "old"))
    assert {code: count for code, count in alarms.counts().items() if count} == {DIVERGENCE: limits.ALARMS_MAX}

    updated = Alarm(DIVERGENCE, "n1", "new")
    alarms.set(updated)
    alarms.clear_except(DATABASE_FULL, [])
    alarms.clear_except(DIVERGENCE, ["n1"])
    assert list(alarms) == [updated]


def test_database_alarms_follow_the_share_that_cannot_be_evicted() -> None:
    alarms = Alarms()
    nearly_full = [DATABASE_NEARLY_FULL]
    for percent, codes in [(79, []), (80, nearly_full), (100, [DATABASE_FULL]), (99, nearly_full), (0, [])]:
        update_database_alarms(
            alarms,
            "n1",
            {
                3: DatabaseUsage(size=100, unevictable=percent, bytes_max=100),
                4: DatabaseUsage(size=100, unevictable=0, bytes_max=100),
            },
        )
        assert [alarm.code for alarm in alarms] == codes
        assert all("database 3" in alarm.detail and "database 4" not in alarm.detail for alarm in alarms)
