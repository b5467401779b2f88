"""Random programs of leases, locks and elections run on this server and on etcd, and must have the same results.

After each step, the keys show which calls must return and what observers must receive, so nothing depends on timing.

Two known differences are not compared:

- If a waiting candidate's key is deleted, etcd still reports that it has won.
- If a client repeats Lock or Campaign, this server writes its key again, and etcd does not.
"""

import asyncio
import random
from collections import defaultdict
from typing import NamedTuple

import grpc
import pytest

from kvstore.etcd.proto import rpc_pb2
from kvstore.etcd.proto.election_pb2 import CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest
from kvstore.etcd.proto.lock_pb2 import LockRequest, UnlockRequest
from tests.support.programs.etcd import MISSING_MESSAGE, PROGRAM, Etcd, Stub, channel
from tests.support.steady import PATIENCE_S, eventually

pytestmark = pytest.mark.skipif(PROGRAM is None, reason=MISSING_MESSAGE)

NAMES = (b"a", b"a", b"a", b"ab")  # mostly one, so that queues form
CLIENTS = 3
STEPS = 30
ACTION_WEIGHTS = {
    "lock": 3,
    "campaign": 6,
    "cancel": 2,
    "unlock": 2,
    "proclaim": 4,
    "resign": 2,
    "leader": 1,
    "observe": 2,
    "grant": 1,
    "revoke": 1,
    "keep_alive": 1,
    "time_to_live": 1,
}


class Step(NamedTuple):
    action: str
    client: int
    name: bytes
    value: bytes


def random_program(seed):
    rng = random.Random(seed)
    actions = rng.choices(list(ACTION_WEIGHTS), list(ACTION_WEIGHTS.values()), k=STEPS)
    return [Step("grant", client, name=b"", value=b"") for client in range(CLIENTS)] + [
        Step(action, rng.randrange(CLIENTS), rng.choice(NAMES), rng.choice([b"", b"1", b"2"])) for action in actions
    ]


async def result_or_error(awaitable):
    try:
        return await awaitable
    except grpc.aio.AioRpcError as error:
        if error.details() == "etcdserver: requested lease not found":
            return error.details()  # etcd's Lock and Election services replace its code with UNKNOWN
        return error.code().name, error.details()


class Execution:
    """One program on one server. Results have revisions since its start, and leases in the order of granting."""

    def __init__(self, stub, start_revision, is_etcd):
        self.is_etcd = is_etcd
        self.stub = stub
        self.start_revision = start_revision
        self.granted = []
        self.leases = {}  # by client
        self.records = {}  # by key, oldest first
        self.waiting = defaultdict(list)  # the tasks of Lock and Campaign, by key
        self.victories = {}  # the LeaderKey of the last successful campaign, by key
        self.observers = {}  # by name
        self.observed = {}  # the last record that each observer has received, by name

    async def run(self, step):
        async with asyncio.timeout(PATIENCE_S):
            result = await result_or_error(getattr(self, step.action)(step))
            await self._read_records()
            return {
                "result": result,
                "records": [self._normalize(record) for record in self.records.values()],
                "returned": await self._returned_calls(),
                "observed": await self._observations(),
            }

    async def close(self):
        for observer in self.observers.values():
            observer.cancel()
        for key in list(self.waiting):
            self._cancel_calls(key)
        for lease in self.granted:
            await result_or_error(self.stub.LeaseRevoke(rpc_pb2.LeaseRevokeRequest(ID=lease)))

    # -- the state after a step

    async def _read_records(self):
        found = await self.stub.range(key=b"a", range_end=b"b")
        self.records = {each.key: each for each in sorted(found.kvs, key=lambda each: each.create_revision)}
        return self.records

    def _oldest(self, name):
        return next((record for key, record in self.records.items() if key.startswith(name + b"/")), None)

    async def _returned_calls(self):
        results = []
        for key, calls in list(self.waiting.items()):
            if key not in self.records:
                self._cancel_calls(key)
            elif self._oldest(key.partition(b"/")[0]).key == key:
                results += await asyncio.gather(*self.waiting.pop(key))
            else:
                assert not any(call.done() for call in calls), "a call has returned before its turn"
        return results

    async def _observations(self):
        received = []
        for name, observer in self.observers.items():
            leader = self._oldest(name)
            while leader is not None and leader != self.observed.get(name):
                self.observed[name] = (await observer.read()).kv
                received.append(self._normalize(self.observed[name]))
        return received

    def _normalize_key(self, key):
        name, lease = key.split(b"/")
        return name, self.granted.index(int(lease, 16))

    def _normalize(self, record):
        return {
            "key": self._normalize_key(record.key),
            "value": record.value,
            "version": record.version,
            "lease": self.granted.index(record.lease),
            "create_revision": record.create_revision - self.start_revision,
            "mod_revision": record.mod_revision - self.start_revision,
        }

    def _revision(self, response):
        return response.header.revision - self.start_revision

    # -- leases

    async def grant(self, step):
        granted = await self.stub.LeaseGrant(rpc_pb2.LeaseGrantRequest(TTL=600))
        self.granted.append(granted.ID)
        self.leases[step.client] = granted.ID
        return granted.TTL

    async def revoke(self, step):
        return self._revision(await self.stub.LeaseRevoke(rpc_pb2.LeaseRevokeRequest(ID=self.leases[step.client])))

    async def keep_alive(self, step):
        request = rpc_pb2.LeaseKeepAliveRequest(ID=self.leases[step.client])
        return [response.TTL async for response in self.stub.LeaseKeepAlive(iter([request]))]

    async def time_to_live(self, step):
        lease = await self.stub.LeaseTimeToLive(rpc_pb2.LeaseTimeToLiveRequest(ID=self.leases[step.client], keys=True))
        return lease.grantedTTL, sorted(map(self._normalize_key, lease.keys))

    # -- locks and elections

    def _key(self, step):
        return b"%b/%x" % (step.name, self.leases[step.client])

    async def lock(self, step):
        async def acquire():
            held = await self.stub.Lock(LockRequest(name=step.name, lease=self.leases[step.client]))
            return self._normalize_key(held.key)

        return await self._join_queue(self._key(step), acquire, lambda _record: True)

    async def campaign(self, step):
        async def acquire():
            request = CampaignRequest(name=step.name, lease=self.leases[step.client], value=step.value)
            won = (await self.stub.Campaign(request)).leader
            self.victories[won.key] = won
            return {
                "name": won.name,
                "key": self._normalize_key(won.key),
                "revision": won.rev - self.start_revision,
                "lease": self.granted.index(won.lease),
            }

        return await self._join_queue(self._key(step), acquire, lambda record: record.value == step.value)

    async def _join_queue(self, key, acquire, is_written):
        """Start `acquire`, and wait until it has written `key`. Returns its error if it fails before that."""
        if key in self.waiting and is_written(self.records[key]):
            return "skipped: nothing would show that the call has arrived"

        call = asyncio.create_task(result_or_error(acquire()))
        if (held := self.records.get(key)) is not None and is_written(held):
            await call  # this client is the holder, so its repeated call returns at once
            if self.is_etcd:  # make the write that etcd leaves out, so that the revisions stay equal
                await self.stub.Put(rpc_pb2.PutRequest(key=key, value=held.value, lease=held.lease))

        async def has_arrived():
            return call.done() or (key in await self._read_records() and is_written(self.records[key]))

        await eventually(has_arrived)
        if key not in await self._read_records():
            return await call  # it has failed
        self.waiting[key].append(call)
        return None  # `_returned_calls` reports its result

    def _cancel_calls(self, key):
        for call in self.waiting.pop(key):
            call.cancel()

    async def cancel(self, step):
        key = self._key(step)

        async def has_left():
            return key not in await self._read_records()

        # With two calls, the cleanup of the slower one could delete the key of a later step.
        if len(self.waiting.get(key, ())) == 1:
            self._cancel_calls(key)
            await eventually(has_left)

    async def unlock(self, step):
        if self._key(step) in self.waiting:
            return "skipped: the waiter would lose its key"
        return self._revision(await self.stub.Unlock(UnlockRequest(key=self._key(step))))

    def _leader_key(self, step):
        """That of the client's last victory, which may be outdated, or else one that has never been valid."""
        key = self._key(step)
        return self.victories.get(key, LeaderKey(name=step.name, key=key, rev=1, lease=self.leases[step.client]))

    async def proclaim(self, step):
        """Several values, so that observers have a backlog."""
        requests = [ProclaimRequest(leader=self._leader_key(step), value=step.value * count) for count in (3, 2, 1)]
        return [self._revision(await self.stub.Proclaim(request)) for request in requests]

    async def resign(self, step):
        return self._revision(await self.stub.Resign(ResignRequest(leader=self._leader_key(step))))

    async def leader(self, step):
        response = await self.stub.Leader(LeaderRequest(name=step.name))
        return self._revision(response), self._normalize(response.kv)

    async def observe(self, step):
        if step.name not in self.observers:
            self.observers[step.name] = self.stub.Observe(LeaderRequest(name=step.name))


async def execute(program, stub, *, is_etcd=False):
    execution = Execution(stub, (await stub.range(key=b"a")).header.revision, is_etcd)
    try:
        return [await execution.run(step) for step in program]
    finally:
        await execution.close()


@pytest.mark.parametrize("count", [2, pytest.param(300, marks=pytest.mark.long)])
async def test_random_programs_match_etcd(etcd, tmp_path, count):
    with Etcd(tmp_path) as real:
        async with channel(real.address) as to_etcd, channel("{}:{}".format(*etcd.server.address)) as to_ours:
            for seed in range(count):
                program = random_program(seed)
                results = await asyncio.gather(
                    execute(program, Stub(to_etcd), is_etcd=True), execute(program, Stub(to_ours))
                )
                for number, (expected, actual) in enumerate(zip(*results, strict=True)):
                    assert actual == expected, f"seed {seed}, step {number}: {program[number]}"
