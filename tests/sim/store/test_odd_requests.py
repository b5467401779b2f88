"""No request stops a node, causes an internal error, or leaves a state that a snapshot does not restore.

No invalid one reaches the gate before the log: its handler must refuse it first, with an error that names the field.
"""

import json
import logging
import operator
import random
import re
from contextlib import closing, contextmanager
from itertools import combinations
from unittest.mock import AsyncMock

import pytest
import structlog

from kvjepsen.simulator.odd_requests import SOURCES, USUAL_DATA, WRITES, Draw, HttpRequest
from kvjepsen.simulator.odd_requests.http import post
from kvjepsen.simulator.odd_requests.workload import RequestsWorkload, unique_value
from kvjepsen.simulator.redis.client import Failure
from kvjepsen.simulator.redis.environment import deterministic
from kvstore.auth import passwords
from kvstore.model import commands
from kvstore.model.auth import ROOT, USER_PASSWORD
from kvstore.model.features import FLOOR, LEVEL
from kvstore.node.admission import gate
from kvstore.node.node import Node
from kvstore.node.store import BackupPending
from kvstore.node.writes.writes import Writes
from kvstore.raft.context import RaftSettings
from kvstore.state.snapshots import snapshot
from kvstore.testing import SimCluster
from kvstore.testing.workers import SimClusterWithWorkers
from tests.support.servers.simulated_protocols import Protocols
from tests.support.store.replay import check_replays_agree

PASSWORD = "root's password"
WAIT_S = 0.3
KEEP_WHOLE_LOG = RaftSettings(snapshot_log_bytes=1 << 30)
# The sweep does not prepare the logins, permissions, elections and leases that these need.
NEED_OTHER_STATE = {
    name for name in WRITES if name.endswith(("revoke", "token", "authenticate", "enable", "leader", "observe"))
}
USUAL_OBJECTS = {
    "/v1/leases": {"ttl_seconds": 3_600},
    "/v1/sessions": {},
    "/v1/auth/users": {"name": "app"},
    "/v1/auth/roles": {"name": "app"},
    "/v1/auth/users/app/grant": {"role": "app"},
}


@pytest.fixture(autouse=True)
def _small_frames(monkeypatch):
    monkeypatch.setattr(snapshot, "SNAPSHOT_FRAME_RECORDS", 8)


@pytest.fixture(autouse=True)
def _check_writes_as_if_forwarded(monkeypatch):
    """Log each write that only a leader would accept from its clients."""
    submit = Writes.submit

    def check_and_submit(writes, pending, ops, *arguments):
        for op in ops:
            if writes._admit(op) is None:
                gate.refusal_to_forward(op)
        submit(writes, pending, ops, *arguments)

    monkeypatch.setattr(Writes, "submit", check_and_submit)


class Driver:
    """Sends requests to random nodes, as root while auth is enabled, and collects the faults that the nodes log."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.protocols = Protocols(cluster)
        cluster.redis = self.protocols
        self.rng = random.Random(cluster.seed)
        self.faults = []
        self._request = None
        self._credentials = {}
        self._auth_revision = 0

    def on_log(self, _logger, level, event):
        if level != "warning" or event["event"] == "invalid_write_refused":
            # Odd values can be huge, so long repetitions are cut short.
            self.faults.append(re.sub(r"(.{1,8}?)\1{20,}", r"\1...", f"{self._request}: {event}"))
        raise structlog.DropEvent

    def start(self, level):
        """Start or restart all nodes, held at a feature level."""
        for name in self.cluster.names:
            self.cluster.feature_levels_max[name] = level
            self.cluster.kill(name)
        self.cluster.start_all()
        self.cluster.run_for(3)
        assert self.leader().machine.feature_level == level

        subscriber = self.cluster.run(self.protocols.connect("n1"))  # is notified while entries are applied
        subscriber.send(("PSUBSCRIBE", "*", "__keyspace@0__:*", "__keyevent@1__:*"))

    def leader(self):
        return self.cluster.node(self.cluster.leader())

    def create_usual_data(self):
        self.send(USUAL_DATA)
        for path, body in USUAL_OBJECTS.items():
            self.send(post(path, **body))

    def send(self, request):
        """Returns whether the request was accepted."""
        self._request = request
        send = self._http if isinstance(request, HttpRequest) else self._redis
        accepted = self.cluster.run(send(self.rng.choice(self.cluster.names), request))

        if self.leader().auth.revision != self._auth_revision:
            self._credentials = self.cluster.run(self._log_in()) if self.leader().auth.enabled else {}
            self._auth_revision = self.leader().auth.revision
        return accepted

    async def _http(self, name, request):
        headers = request.headers | self._credentials
        reply = await self.protocols.http(name, request.method, request.target, headers, request.body, WAIT_S)
        assert reply is None or request.documents(reply.status, reply.body), (request, reply)
        return reply is not None and reply.status < 300  # without a reply, it waits for a lock, an event or a revision

    async def _redis(self, name, pipeline):
        with closing(await self.protocols.connect(name)) as connection:
            login = [("AUTH", ROOT, PASSWORD)] if self._credentials else []
            return not isinstance((await connection.request(*login, *pipeline))[-1], Failure)

    async def _log_in(self):
        leader = self.leader()
        reset = commands.auth(USER_PASSWORD, ROOT, passwords.hash_password(PASSWORD))
        reset = commands.checked(reset, leader.auth.revision)
        await self.cluster.call(leader.name, lambda node: node.write(reset, timeout_s=5))
        reply = await self.protocols.http(leader.name, *post("/v1/auth/token", user=ROOT, password=PASSWORD)[:4])
        return {"Authorization": f"Bearer {json.loads(reply.body)['token']}"}

    def send_random(self, count):
        accepted = 0
        for number in range(count):
            if number % 200 == 0:
                self.create_usual_data()
            source = SOURCES[self.rng.choice(WRITES if self.rng.random() < 0.8 else list(SOURCES))]
            accepted += self.send(source(Draw(self.rng.getrandbits(32), odd_share=0.15)))
        assert accepted > count / 10

    def sweep(self, names, *, tries):
        """Give each field of each accepted request each odd value in turn. Returns the sources that had none."""
        never_accepted = set(names)
        for name in names:
            swept = set()
            self.create_usual_data()
            for seed in range(tries):
                draw = Draw(seed)
                request = SOURCES[name](draw)
                is_http = isinstance(request, HttpRequest)
                fields = {
                    field: (position, odd)
                    for position, (field, odd) in enumerate(draw.fields)
                    if field not in swept and (is_http or field.startswith(f"{name} "))  # a pipeline has other commands
                }

                if (fields or name in never_accepted) and self.send(request):
                    never_accepted.discard(name)
                    swept.update(fields)
                    for position, odd in fields.values():
                        for value in odd:
                            self.send(SOURCES[name](Draw(seed, replace={position: value})))
                    self.create_usual_data()
        return never_accepted


@contextmanager
def checked_run(seed, *, level=LEVEL, names=("n1",), kind=SimCluster):
    """Yield a `Driver`, and afterwards check what its requests have done."""
    configuration = structlog.get_config()
    with closing(kind(names, seed=seed, settings=KEEP_WHOLE_LOG, segment_bytes=256 << 10)) as cluster:
        driver = Driver(cluster)
        structlog.configure(
            processors=[structlog.processors.format_exc_info, driver.on_log],
            wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING),
        )

        try:
            with deterministic(cluster):
                driver.start(level)
                yield driver
                cluster.run_for(2)
        finally:
            structlog.configure(**configuration)
            print(*driver.faults, sep="\n")

        assert not driver.faults
        leader = driver.leader()
        entries = [entry for entry in leader._journal.log.entries_after(1) if entry[1] <= leader.machine.applied_index]
        digest, snapshots = check_replays_agree(entries, driver.rng)
        assert digest == leader.machine.digest
        assert snapshots


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 12))])
def test_random_requests(seed):
    with checked_run(seed) as driver:
        driver.send_random(2_000 if seed else 700)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2, 15))
def test_random_requests_at_followers_and_workers_during_an_upgrade(seed):
    kind = SimClusterWithWorkers if seed % 2 else SimCluster
    with checked_run(seed, level=FLOOR, names=("n1", "n2", "n3"), kind=kind) as driver:
        driver.send_random(700)
        driver.start(LEVEL)
        driver.send_random(300)


def test_each_odd_value_in_requests_that_stopped_earlier_releases():
    with checked_run(seed=0) as driver:
        assert not driver.sweep(["POST /v1/auth/roles", "POST /v3/auth/role/grant", "INCR"], tries=40)


@pytest.mark.long
@pytest.mark.parametrize("level", [FLOOR, LEVEL])
@pytest.mark.parametrize("part", range(8))
def test_each_odd_value_in_each_field(level, part):
    with checked_run(part, level=level) as driver:
        never_accepted = driver.sweep(WRITES[part::8], tries=60)
    if level == LEVEL:
        assert never_accepted <= NEED_OTHER_STATE, "the generator needs their syntax, or their usual values"


@pytest.mark.parametrize("combine", [operator.and_, operator.or_, operator.xor])
def test_bitop_of_two_values_is_not_the_value_of_a_request(combine):
    values = set(map(unique_value, range(100)))
    assert len(values) == 100
    assert values.isdisjoint(bytes(map(combine, *pair, strict=False)) for pair in combinations(values, 2))


def test_workload_does_not_take_a_backup_in_progress_for_a_pending_write(monkeypatch):
    monkeypatch.setattr(Node, "backup", AsyncMock(side_effect=BackupPending(7)))
    request = HttpRequest("GET", "/v1/snapshot", {"KV-Resume-Index": "0"}, b"", "GET /v1/snapshot")
    with closing(SimCluster(("n1",))) as cluster:
        cluster.redis = Protocols(cluster)
        workload = RequestsWorkload(cluster.redis, random.Random(0))
        cluster.start_all()
        cluster.run_for(3)

        assert cluster.run(workload._send("n1", None, request)).status == 202
        cluster.run(workload.finish(["n1"]))
