"""A write whose response is lost returns its result, whatever the size."""

import base64
import json
import random
from contextlib import closing
from itertools import product

import pytest

from kvjepsen.simulator.redis.environment import deterministic
from kvstore import limits
from kvstore.errors import IdempotencyConflict, IdempotencyExpired, KvError
from kvstore.model import commands, steps
from kvstore.node.writes.awaited_writes import submit_future
from kvstore.testing.cluster import SimCluster
from kvstore.testing.workers import SimClusterWithWorkers
from tests.support.long_cases import long_except
from tests.support.servers.simulated_site import Site
from tests.support.store.failover import new_cluster
from tests.support.store.sim_levels import ALL, QUORUM, write

SMALL = 100
LARGE = 70_000
SIZES = (SMALL, 65_500, 65_536, LARGE, 900_000)
IN_FLIGHT_S = 0.1


def pop_op(token, count=1):
    return commands.atomic_batch((), [steps.Pop((b"jobs",), steps.LIST, left=1, count=count, hold_ms=0)], token)


def session_token(session, *, sequence, floor):
    """The idempotency token of a write in a session. It confirms the results before `floor`."""
    return session, sequence, floor


def job_of(result):
    (pop_result,) = steps.unpack_results(result.detail)
    _error, popped = pop_result
    _, jobs, _ = popped
    return jobs[0]


class Jobs(Site):
    """Clients talk to the follower `holder`."""

    def __init__(self, **options):
        super().__init__(new_cluster(**options))
        self.connection = self.run(self.protocols.connect(self.holder))

    def close(self):
        self.cluster.close()

    def redis(self, *words):
        return self.run(self.connection.call(*words, timeout_s=30.0))

    def start(self, request):
        task = self.cluster.loop.create_task(request)
        self.cluster.run_for(IN_FLIGHT_S)
        return task

    def push(self, count, size=LARGE):
        jobs = [random.Random(number).randbytes(size) for number in range(count)]
        for job in jobs:
            self.redis("RPUSH", "jobs", job)
        return jobs

    async def pop(self, token, at=None, level=QUORUM, count=1):
        op = pop_op(token, count)
        written = await self.cluster.call(at or self.holder, lambda node: node.write(op, level=level, timeout_s=5.0))
        return job_of(written.result)

    def open_session(self):
        return self.run(self.cluster.call(self.leader, lambda node: node.open_session(timeout_s=5.0)))

    def cache_of(self, name):
        return self.cluster.node(name)._writes.large_results

    def hold_responses(self):
        self.cluster.network.block(self.leader, self.holder)

    def lose_leader(self):
        self.cluster.power_off(self.leader)

    def reset_connection(self):
        self.cluster.network.reset(self.leader, self.holder)
        self.cluster.network.heal_all()


@pytest.fixture
def site():
    with closing(Jobs()) as site:
        yield site


def redis_request(text):
    return lambda site: site.connection.request(
        *[tuple(command.split()) for command in text.split("; ")], timeout_s=30.0
    )


def http_request(path, body, headers=None):
    return lambda site: site.protocols.http(site.holder, "POST", path, headers or {}, json.dumps(body).encode())


KEY = base64.b64encode(b"k").decode()
IN_LIST = ["RPUSH k JOB"]
IN_STRING = ["SET k JOB"]
IN_STREAM = ["XADD k 1-1 f JOB", "XGROUP CREATE k g 0"]
CONSUMER = {"group": "g", "consumer": "c"}

# The commands that store a job, and the request that takes it.
TAKERS = {
    "BRPOP": (IN_LIST, redis_request("BRPOP k 0")),
    "BLMOVE": (IN_LIST, redis_request("BLMOVE k working LEFT RIGHT 0")),
    "LPOP in MULTI": (IN_LIST, redis_request("MULTI; LPOP k; EXEC")),
    "LPOP in a script": (IN_LIST, redis_request("EVAL return(redis.call('LPOP','k')) 0")),
    "LRANGE with LTRIM": (IN_LIST, redis_request("MULTI; LRANGE k 0 0; LTRIM k 1 -1; EXEC")),
    "GETDEL": (IN_STRING, redis_request("GETDEL k")),
    "XREADGROUP": (IN_STREAM, redis_request("XREADGROUP GROUP g c NOACK STREAMS k >")),
    "XREADGROUP in MULTI": (IN_STREAM, redis_request("MULTI; XREADGROUP GROUP g c STREAMS k >; EXEC")),
    "HTTP consume": (IN_STREAM, http_request("/v1/streams/k/consume", CONSUMER)),
    "HTTP named claim": (
        IN_STREAM,
        http_request("/v1/streams/k/consume", CONSUMER | {"ids": ["1-1"]}, {"Idempotency-Key": "claim"}),
    ),
    "HTTP txn": (
        IN_STRING,
        http_request("/v1/txn", {"then": [{"op": "get", "key": "k"}, {"op": "delete", "key": "k"}]}),
    ),
    "etcd delete": (IN_STRING, http_request("/v3/kv/deleterange", {"key": KEY, "prev_kv": True})),
}
LOSSES = {"failover": Jobs.lose_leader, "reset": Jobs.reset_connection}
CASES = [*product(TAKERS, SIZES, ["failover"], [False]), *product(TAKERS, [LARGE], ["reset"], [True])]


@pytest.mark.parametrize(
    ("taker", "size", "loss", "has_workers"),
    long_except(CASES, [(taker, LARGE, "failover", False) for taker in ("LPOP in MULTI", "HTTP named claim")]),
)
def test_client_of_each_protocol_gets_its_job(taker, size, loss, has_workers):
    if "script" in taker:
        pytest.importorskip("lupa")
    set_up, take = TAKERS[taker]
    job = "j" * size
    with closing(Jobs(kind=SimClusterWithWorkers if has_workers else SimCluster)) as site, deterministic(site.cluster):
        for command in ["INCR opens-the-session", *set_up]:
            site.redis(*command.replace("JOB", job).split())

        site.hold_responses()
        request = site.start(take(site))
        assert not request.done()
        LOSSES[loss](site)
        response = str(site.run(request))

    has_job = job in response or base64.b64encode(job.encode()).decode() in response
    assert has_job, response[:500]


def test_deposed_leader_returns_the_job_to_its_own_client(site):
    (job,) = site.push(count=1)
    connection = site.run(site.protocols.connect(site.leader))
    site.run(connection.call("INCR", "opens-the-session"))
    for follower in (site.holder, site.other):
        site.cluster.network.block(follower, site.leader)
    site.cluster.loop.call_later(2.0, site.cluster.network.heal_all)

    assert site.run(connection.call("LPOP", "jobs", timeout_s=10.0)) == job


def test_follower_that_catches_up_from_a_snapshot_gets_the_job_from_the_leader():
    with closing(Jobs(snapshot_log_bytes=1_000, log_keep_bytes=0, election_s_max=3.0)) as site:
        _, job = site.push(count=2)
        site.run(site.pop(b"earlier"))
        site.hold_responses()
        pop = site.start(site.pop(b"name"))
        for _ in range(20):
            write(site.cluster, site.leader, b"filler", bytes(200_000))
        site.lose_leader()
        site.reset_connection()

        assert site.run(pop) == job
        assert not site.cache_of(site.holder)._cache


def test_follower_has_the_job_if_the_leader_has_not_cached_it(site):
    (job,) = site.push(count=1)
    site.run(site.pop(b"name"))
    site.cache_of(site.leader).clear()

    assert site.run(site.pop(b"name")) == job
    with pytest.raises(KvError) as failure:  # that leader has not waited for all voters
        site.run(site.pop(b"name", level=ALL))
    assert failure.value.outcome == "committed"


def test_follower_that_has_applied_the_write_needs_no_response(site, monkeypatch):
    (job,) = site.push(count=1)
    monkeypatch.setattr(site.cluster.node(site.holder)._calls, "on_message", lambda *_: None)

    assert site.run(site.pop(b"name")) == job


def test_retry_gets_its_own_job_at_any_node_until_the_result_expires(site, monkeypatch):
    monkeypatch.setattr(limits, "LARGE_RESULT_AGE_S_MAX", 1.0)
    jobs = site.push(count=3)
    session = site.open_session()
    tokens = [session_token(session, sequence=1, floor=1), b"name", session_token(session, sequence=2, floor=1)]
    for name in site.cluster.names:
        assert [site.run(site.pop(token, at=name, level=ALL)) for token in tokens] == jobs
    with pytest.raises(IdempotencyConflict):
        site.run(site.pop(b"name", count=2))

    site.cluster.run_for(1.0)
    with pytest.raises(IdempotencyExpired):
        site.run(site.pop(b"name"))


def test_full_cache_drops_confirmed_results_and_then_the_oldest(site, monkeypatch):
    monkeypatch.setattr(limits, "LARGE_RESULTS_BYTES_MAX", LARGE * 5 // 2)
    jobs = site.push(count=5)
    oldest = session_token(site.open_session(), sequence=1, floor=1)
    site.run(site.pop(oldest))

    busy = site.open_session()
    for sequence in (1, 2, 3):
        site.run(site.pop(session_token(busy, sequence=sequence, floor=sequence)))
    assert site.run(site.pop(oldest)) == jobs[0]

    assert site.run(site.pop(b"newest")) == jobs[4]
    assert site.run(site.pop(session_token(busy, sequence=3, floor=3))) == jobs[3]
    with pytest.raises(IdempotencyExpired):
        site.run(site.pop(oldest))


@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.parametrize(("count", "size"), long_except([(5, LARGE), (20, 1_000_000)], [(5, LARGE)]))
def test_results_that_exceed_one_frame_arrive_without_a_timeout(site, monkeypatch, count, size, is_named):
    jobs = site.push(count, size)
    if size == LARGE:
        monkeypatch.setattr(limits, "FRAME_BYTES_MAX", 3 * LARGE)
        monkeypatch.setattr("kvstore.node.writes.forwarded_writes._RESPONSE_BYTES_MAX", LARGE * 5 // 2)

    async def pop_together(node):
        ops = [pop_op(b"%d" % number if is_named else None) for number in range(count)]
        results, _ = await submit_future(node, ops, QUORUM, node._context.deadline_in(5.0))
        assert [*map(job_of, results)] == jobs

    assert site.seconds(site.cluster.call(site.holder, pop_together)) < 1.0


@pytest.mark.parametrize("size", long_except([SMALL, LARGE], [SMALL]))
def test_final_pop_gets_an_error_if_the_election_outlasts_it(site, size):
    site.push(count=1, size=size)
    site.hold_responses()
    request = site.start(site.connection.request(("MULTI",), ("LPOP", "jobs"), ("EXEC",), timeout_s=10.0))
    site.lose_leader()
    site.cluster.pause(site.other)

    assert site.run(request)[-1].code == "UNKNOWNOUTCOME"
