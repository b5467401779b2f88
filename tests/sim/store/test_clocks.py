"""Jumps of the wall clock do not move log time.

If the clocks stay at the new time, log time follows them without making anything expire.
"""

import asyncio
import math
from collections import Counter
from contextlib import closing

import pytest

from kvstore import limits
from kvstore.model import commands, stream_actions
from kvstore.model.features import CLOCK_STEPS, LEVEL
from kvstore.model.streams import pack_fields
from kvstore.node.clocks.monitor import RESPONSE_S_MAX, ClockMonitor
from kvstore.state.machine import Machine
from kvstore.state.ordering.clock_steps import AGE_TRIM_PAUSE_MS
from kvstore.testing.cluster import SIM_SETTINGS, SimCluster
from kvstore.testing.loop import EPOCH_MS
from tests.support.long_cases import long_except
from tests.support.store.machines import stamp_of
from tests.support.store.old_levels import old_release
from tests.support.store.sim_levels import (
    ALL,
    NODES,
    QUORUM,
    alarms,
    heal,
    isolate,
    leader_and_followers,
    others,
    receipt,
    run_until,
    running,
    value,
    write,
    write_one,
)

SIX_HOURS_MS = 6 * 3_600_000
JUMP_ACCEPTED_AFTER_S = 5.0


@pytest.fixture(autouse=True)
def _accept_jumps_quickly(monkeypatch):
    monkeypatch.setattr(limits, "CLOCK_JUMP_ACCEPTED_S", JUMP_ACCEPTED_AFTER_S)


def now_ms(cluster) -> int:
    return EPOCH_MS + int(cluster.time.now * 1000)


def leader_machine(cluster) -> Machine:
    return running(cluster, cluster.leader()).machine


def has_stepped(cluster) -> bool:
    return bool(leader_machine(cluster).contents.clock_steps.ages_from_ms)


def execute(cluster, op):
    return cluster.run(cluster.call(cluster.leader(), lambda node: node.write(op, level=ALL, timeout_s=5.0)))


def idempotent_write(cluster) -> int:
    return write(cluster, cluster.leader(), b"pay", b"1", idempotency_token=b"payment-7", timeout_s=5.0).version


def log_time_error_ms(cluster) -> int:
    write(cluster, cluster.leader(), b"tick", b"", timeout_s=5.0)
    return leader_machine(cluster).last_stamp.ms - now_ms(cluster)


def jump_clocks(cluster, names, ms):
    for name in names:
        cluster.jump_clock(name, ms)


def keep_writing(cluster, seconds):
    until = cluster.time.now + seconds
    while cluster.time.now < until:
        name = cluster.leader() or NODES[0]
        write_one(cluster, name, b"load", b"x")
        cluster.run_for(0.2)


def restart_all(cluster, ms):
    for name in NODES:
        cluster.kill(name)
    jump_clocks(cluster, NODES, ms)
    cluster.start_all()
    cluster.run_for(2.0)


def create_stream_with_max_age(cluster):
    execute(
        cluster,
        commands.stream(
            b"orders", stream_actions.Add(id=b"", event=pack_fields([b"n", b"1"]), trim=None, must_exist=0)
        ),
    )
    execute(cluster, commands.stream(b"orders", stream_actions.SetBounds(events=0, size=0, ms=7_200_000, discard=1)))


@pytest.mark.parametrize("ms", long_except([SIX_HOURS_MS, -SIX_HOURS_MS], [SIX_HOURS_MS]))
@pytest.mark.parametrize("count", long_except([1, 2, 3], [3]))
@pytest.mark.parametrize("seconds", [4.0, 2 * JUMP_ACCEPTED_AFTER_S], ids=["short", "long"])
def test_idempotency_keys_events_and_history_survive_a_clock_jump(cluster, ms, count, seconds):
    create_stream_with_max_age(cluster)
    assert idempotent_write(cluster) == 1

    jumping = (cluster.leader(), *others(cluster.leader()))[:count]
    jump_clocks(cluster, jumping, ms)
    keep_writing(cluster, seconds)
    jump_clocks(cluster, jumping, -ms)
    keep_writing(cluster, JUMP_ACCEPTED_AFTER_S + 3)

    assert idempotent_write(cluster) == 1
    assert len(leader_machine(cluster).streams.get(b"orders")) == 1
    assert abs(log_time_error_ms(cluster)) < 1_500

    right_revision = write(cluster, cluster.leader(), b"cfg", b"right").revision
    cluster.run_for(2.5)
    before_mistake_ms = now_ms(cluster)
    cluster.run_for(2.5)
    write(cluster, cluster.leader(), b"cfg", b"mistake")
    assert leader_machine(cluster).revision_at(before_mistake_ms) == right_revision


def test_leader_inheriting_a_backward_step_steps_forward_again(cluster):
    """The new leader's log time is from before the backward step, and so is close to its own clock.

    Unless it steps log time forward again, six hours would seem to pass.
    """
    idempotent_write(cluster)
    old_leader, successor, third = leader_and_followers(cluster)

    jump_clocks(cluster, (old_leader, third), -SIX_HOURS_MS)
    index_before = running(cluster, old_leader).engine.status().last_index
    run_until(cluster, lambda: running(cluster, old_leader).engine.status().last_index > index_before)

    cluster.kill(third)
    run_until(cluster, lambda: running(cluster, successor).engine.status().last_index > index_before)
    cluster.kill(old_leader)
    assert running(cluster, successor).machine.applied_index == index_before

    cluster.jump_clock(third, SIX_HOURS_MS)
    cluster.start(third)
    cluster.run_for(3.0)

    assert cluster.leader() == successor
    assert abs(log_time_error_ms(cluster)) < 1_500
    assert idempotent_write(cluster) == 1


def test_a_short_jump_of_all_clocks_leaves_no_trace(cluster):
    idempotent_write(cluster)
    jump_clocks(cluster, NODES, SIX_HOURS_MS)
    keep_writing(cluster, 3.0)
    assert abs(log_time_error_ms(cluster)) < 1_500
    assert not has_stepped(cluster)


def test_restart_with_clocks_ahead_keeps_idempotency_keys(cluster):
    execute(cluster, commands.set_setting("idempotency_window_ms", 60_000))
    idempotent_write(cluster)
    restart_all(cluster, SIX_HOURS_MS)
    assert abs(log_time_error_ms(cluster) - SIX_HOURS_MS) < 1_500

    cluster.run_for(50.0)
    assert idempotent_write(cluster) == 1
    cluster.run_for(12.0)
    assert idempotent_write(cluster) == 2


def test_an_upgrade_from_below_the_level_of_clock_steps_makes_one():
    with closing(SimCluster(NODES, seed=1)) as cluster:
        with old_release(cluster, CLOCK_STEPS - 1):
            idempotent_write(cluster)

        restart_all(cluster, SIX_HOURS_MS)
        assert abs(log_time_error_ms(cluster) - SIX_HOURS_MS) < 1_500
        assert (leader_machine(cluster).feature_level, has_stepped(cluster)) == (LEVEL, True)
        assert idempotent_write(cluster) == 1


def test_a_rolling_restart_of_an_idle_cluster_makes_no_clock_step(cluster):
    idempotent_write(cluster)
    cluster.run_for(limits.CLOCK_GAP_MS_MAX / 1000 + 5)

    for name in NODES * 2:
        cluster.kill(name)
        cluster.start(name)
        cluster.run_for(3.0)

    assert abs(log_time_error_ms(cluster)) < 1_500
    assert not has_stepped(cluster)


def test_log_time_follows_clocks_after_restart_without_one_member(cluster):
    idempotent_write(cluster)

    for name in NODES:
        cluster.kill(name)
    jump_clocks(cluster, NODES, SIX_HOURS_MS)
    for name in NODES[:2]:
        cluster.start(name)
    cluster.run_for(4.0)

    assert abs(log_time_error_ms(cluster) - SIX_HOURS_MS) < 1_500


def test_level_one_write_replaces_value_stamped_by_wrong_clock(cluster):
    write(cluster, "n1", b"other", b"v", ALL)
    restart_all(cluster, SIX_HOURS_MS)
    write(cluster, "n1", b"k", b"from the future", ALL)
    write(cluster, "n1", b"other", None, ALL)
    restart_all(cluster, -SIX_HOURS_MS)
    cluster.run_for(4.0)

    for key in (b"k", b"other"):
        sent = write_one(cluster, "n2", key, b"now")
        cluster.run_for(1.0)
        assert receipt(cluster, "n2", sent).state == "committed"
        assert value(cluster, "n3", key, QUORUM) == b"now"
        assert abs(leader_machine(cluster).get(key).stamp.ms - now_ms(cluster)) < 2_500


def test_events_expire_after_the_pause_on_a_restored_snapshot(cluster):
    create_stream_with_max_age(cluster)
    restart_all(cluster, SIX_HOURS_MS)
    write(cluster, "n1", b"k", b"v", ALL)
    restart_all(cluster, -3_600_000)
    write(cluster, "n1", b"tick", b"v", ALL)

    loader = Machine.loader()
    for frame in leader_machine(cluster).snapshot():
        loader.add(frame)
    copy = loader.finish()
    assert stamp_of(copy, b"k") == stamp_of(leader_machine(cluster), b"k") < copy.get(b"k").stamp

    began = copy.last_stamp
    for after_ms, events in ((AGE_TRIM_PAUSE_MS - 10_000, 1), (AGE_TRIM_PAUSE_MS + 1_000, 0)):
        entry = commands.encode([commands.put(b"tick", b"")], began._replace(ms=began.ms + after_ms))
        copy.apply(copy.applied_index + 1, copy.applied_term, commands.decode(entry))
        assert len(copy.streams.get(b"orders")) == events


def test_late_level_one_writes_do_not_distort_revision_lookup_by_time(cluster):
    leader, away, _ = leader_and_followers(cluster)
    right_revision = write(cluster, leader, b"cfg", b"right", ALL).revision
    isolate(cluster, away)
    for number in range(5):
        write_one(cluster, away, b"late-%d" % number, b"v")

    cluster.run_for(1.5)
    before_mistake_ms = now_ms(cluster)
    cluster.run_for(1.5)
    write(cluster, leader, b"cfg", b"mistake")

    heal(cluster)
    assert leader_machine(cluster).revision == right_revision + 6
    assert leader_machine(cluster).revision_at(before_mistake_ms) == right_revision


def test_log_time_of_a_follower_advances_across_entries_without_a_new_stamp(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    write(cluster, leader, b"k", b"v", ALL)
    cluster.run_for(3.0)

    node = running(cluster, follower)
    node._log_clock.on_applied(node.machine.last_stamp_time)
    assert node._log_clock.now_ms() == pytest.approx(now_ms(cluster), abs=500)


def test_log_time_is_not_corrected_by_a_clock_that_has_just_jumped(cluster):
    running(cluster, cluster.leader())._log_clock.set(now_ms(cluster) + 20_000)
    jump_clocks(cluster, NODES, 20_000)  # the wall clocks now agree with log time; the steady clocks do not yet
    cluster.run_for(1.5)
    assert log_time_error_ms(cluster) == pytest.approx(20_000, abs=500)


def test_new_leader_delays_writes_only_until_a_majority_confirms_its_clock(cluster):
    leader, heir, silent = leader_and_followers(cluster)
    write(cluster, leader, b"k", b"v", ALL)
    cluster.pause(silent)
    running(cluster, leader).clock_monitor.close()  # or it would correct the log time of its followers
    cluster.run_for(0.02)
    running(cluster, heir)._log_clock.set(now_ms(cluster) + 20_000)

    running(cluster, leader).engine.transfer(heir, lambda _error: None)
    run_until(cluster, lambda: cluster.leader() == heir)

    began_s = cluster.time.now
    assert abs(log_time_error_ms(cluster)) < 500
    assert cluster.time.now - began_s < 0.1


def restart_after_downtime(cluster):
    """Restart all nodes. Log time then lags the wall clocks by ten seconds."""
    write(cluster, "n1", b"k", b"first", ALL, timeout_s=5.0)
    cluster.run_for(0.5)
    for name in NODES:
        cluster.kill(name)
    cluster.run_for(10.0)
    cluster.start_all()


def delay_clock_responses(monkeypatch, count, delay_s=4 * RESPONSE_S_MAX):
    """Each node that starts from now on answers its first `count` requests for its clock too late."""
    serve = ClockMonitor._serve_clock_call
    requests = Counter()

    async def serve_late(monitor, peer, request):
        requests[monitor] += 1
        if requests[monitor] <= count:
            await asyncio.sleep(delay_s)
        return await serve(monitor, peer, request)

    monkeypatch.setattr(ClockMonitor, "_serve_clock_call", serve_late)


@pytest.mark.parametrize("failed_comparisons", [1, 2])
def test_first_write_after_a_downtime_waits_for_a_comparison_that_succeeds(cluster, monkeypatch, failed_comparisons):
    delay_clock_responses(monkeypatch, failed_comparisons)
    restart_after_downtime(cluster)
    run_until(cluster, cluster.leader)

    assert abs(log_time_error_ms(cluster)) < 1_000


def test_writes_resume_after_a_downtime_even_if_no_comparison_succeeds(cluster, monkeypatch):
    delay_clock_responses(monkeypatch, math.inf)
    restart_after_downtime(cluster)
    run_until(cluster, cluster.leader)

    assert write(cluster, cluster.leader(), b"k", b"v", timeout_s=2.0).outcome == "committed"


@pytest.fixture
def distant_cluster():
    """Round trips take longer than one attempt to compare the clocks."""
    settings = SIM_SETTINGS._replace(heartbeat_s=0.6, election_s_min=3.0, election_s_max=5.0)
    with closing(SimCluster(NODES, seed=1, settings=settings)) as cluster:
        cluster.start_all()
        cluster.run_for(10.0)
        cluster.network.delay_s = (0.27, 0.28)
        yield cluster


def test_older_write_at_one_does_not_replace_the_first_write_after_a_downtime_on_slow_links(distant_cluster):
    cluster = distant_cluster
    restart_after_downtime(cluster)
    isolate(cluster, "n1")
    cluster.run_for(0.1)
    older = write_one(cluster, "n1", b"k", b"older")
    run_until(cluster, cluster.leader)
    write(cluster, cluster.leader(), b"k", b"newer", timeout_s=5.0)

    heal(cluster, seconds=15.0)
    assert value(cluster, "n1", b"k", timeout_s=5.0) == b"newer"
    assert receipt(cluster, "n1", older).state == "superseded"


def test_first_write_on_slow_links_waits_for_only_one_exchange_of_clocks(distant_cluster):
    cluster = distant_cluster
    restart_after_downtime(cluster)
    run_until(cluster, cluster.leader)

    began_s = cluster.time.now
    write(cluster, cluster.leader(), b"k", b"v", timeout_s=5.0)
    round_trip_s = sum(cluster.network.delay_s)
    assert cluster.time.now - began_s < 2.5 * round_trip_s


def test_slow_responses_do_not_make_a_right_clock_look_wrong(monkeypatch):
    delay_clock_responses(monkeypatch, math.inf, delay_s=0.4)
    with closing(SimCluster(NODES, seed=1)) as cluster:
        cluster._wall_offsets_ms.update(n1=0, n2=0, n3=0)
        cluster.start_all()
        cluster.run_for(2.0)
        leader = cluster.leader()
        monkeypatch.setattr(Machine, "clock_drift_ms_max", 100)

        for _ in range(6):
            cluster.run_for(0.5)
            assert cluster.leader() == leader
            assert not alarms(cluster, leader)


@pytest.mark.parametrize(
    "delays_s",
    [
        pytest.param({"n4": 0.1, "n5": 0.1}, id="right clocks respond last"),
        pytest.param({"n1": 0.6, "n2": 0.6, "n4": 0.6, "n5": 0.6}, id="most clocks respond late"),
    ],
)
def test_two_wrong_clocks_of_five_do_not_step_log_time(monkeypatch, delays_s):
    serve = ClockMonitor._serve_clock_call

    async def serve_late(monitor, peer, request):
        await asyncio.sleep(delays_s.get(monitor._context.engine.name, 0))
        return await serve(monitor, peer, request)

    monkeypatch.setattr(ClockMonitor, "_serve_clock_call", serve_late)
    with closing(SimCluster((*NODES, "n4", "n5"), seed=1)) as cluster:
        cluster.start_all()
        cluster.run_for(2.0)

        write(cluster, "n3", b"k", b"v", ALL)
        jump_clocks(cluster, ("n1", "n2"), SIX_HOURS_MS)
        cluster.run_for(2 * JUMP_ACCEPTED_AFTER_S)

        leader = running(cluster, cluster.leader())
        cluster.processes[leader.name].loop.call_soon(leader.engine.transfer, "n1", lambda _error: None)
        run_until(cluster, lambda: cluster.leader() == "n1")
        cluster.run_for(4.0)
        assert not has_stepped(cluster)


def test_slightly_wrong_new_leader_does_not_wait_for_a_frozen_voter(cluster):
    leader, skewed, _ = leader_and_followers(cluster)
    cluster.jump_clock(skewed, 1_500)
    cluster.run_for(2 * JUMP_ACCEPTED_AFTER_S)
    cluster.processes[leader].loop.call_soon(running(cluster, leader).engine.transfer, skewed, lambda _error: None)
    run_until(cluster, lambda: running(cluster, skewed).engine.leads)
    cluster.pause(leader)

    began_s = cluster.time.now
    write(cluster, skewed, b"k", b"v")
    assert cluster.time.now - began_s < RESPONSE_S_MAX / 2
