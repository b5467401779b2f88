"""What applications do with the client, and what they may expect while a majority of the nodes works.

No call fails or is late, no loop ends, and nothing is missed or applied twice. The exceptions are those of the manual,
and each is stated at its activity. Activities look like calls of AsyncClient, but run with the blocking client too.
"""

import asyncio
import io
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

from kvstore.client import Get, Put, txn
from kvstore.errors import ConnectionLost, DeadlineExceeded, KvError, MembersUnreachable
from tests.support.client.trial import APPLICATION, CHANGES_AT, END_S, Activity, expect, while_running

ACTIVITIES: dict[str, Activity] = {}

WITHOUT_ACTIVITY = {
    "It cannot be repeated safely, so a fault may leave its outcome unknown.": (
        "add_member remove_member transfer_leader add_user delete_user add_role delete_role revoke_role "
        "revoke_permission enable_auth disable_auth"
    ),
    "It would take the history or the tokens of the other activities.": "compact rotate_keys set_password",
    "It only creates or ends a client.": "from_env from_url from_profile close",
}
"""The methods of the client that no activity calls, by the reason."""

_CROWD = 30


def activity(name=None, *arguments, admin=False, one_endpoint=False, **options):
    """Registers a function, which is called with a Trial and `arguments`. See Activity for the rest."""

    def register(work):
        bound = Activity(lambda trial: work(trial, *arguments), options, admin, one_endpoint)
        ACTIVITIES[name or work.__name__.replace("_", "-")] = bound
        return work

    return register


async def _list(items):
    return [item async for item in items]


async def _stored(trial):
    return [record for _, record in (await trial.other.range(trial.key + "/")).records]


# -- keys


@activity("put")
@activity("put-round-robin", balance="round_robin")  # it returns to a node that has failed
@activity("put-without-discovery", discover=False)  # nothing renews its token while it is idle
async def put(trial):
    async for number in trial.turns():
        await trial.call(trial.kv.put_json(trial.key, number))

    await trial.scenario.healed.wait()  # the failed node may still hold an attempt
    record = await trial.other.get(trial.key)
    expect((int(record.value), record.version), (number, number))


@activity("first-put")
@activity("first-put-one-endpoint", one_endpoint=True)
async def first_put(trial):
    """The client has no session yet."""
    await trial.begin()
    await trial.call(trial.kv.get(trial.key))

    await trial.at(0.05)
    await trial.call(trial.kv.put(trial.key, "v", if_absent=True))


@activity()
async def put_one(trial):
    async for number in trial.turns():
        await trial.call(trial.kv.put(f"{trial.key}/{number}", "first", level="one"))
        await trial.call(trial.kv.put(f"{trial.key}/{number}", "last", level="one"))

    await trial.scenario.healed.wait()
    records = await _stored(trial)
    expect([record.value for record in records], [b"last"] * number)
    expect([record.version for record in records if record.version > 2], [])


@activity()
async def put_one_then_quorum(trial):
    async for number in trial.turns():
        await trial.call(trial.kv.put(f"{trial.key}/one", str(number), level="one"))
        await trial.call(trial.kv.put(trial.key, str(number)))


@activity()
async def put_all(trial):
    async for number in trial.turns():
        with suppress(KvError, ConnectionLost):  # level all needs every member
            await trial.call(trial.kv.put(f"{trial.key}/{number}", "v", level="all"))

    await trial.scenario.healed.wait()
    expect({record.version for record in await _stored(trial)} - {1}, set())


@activity()
async def receipt(trial):
    async for number in trial.turns():
        written = await trial.call(trial.kv.put(f"{trial.key}/{number}", "v", level="one"))
        for read in (trial.kv.wait_receipt, trial.kv.receipt):
            with suppress(MembersUnreachable):  # only the node that accepted a pending write knows it
                reported = await trial.call(read(written.receipt))
                assert reported.state in ("pending", "committed"), reported


@activity("get-one", "one")
@activity("get-quorum", "quorum")
@activity("get-all", "all")
async def get(trial, level):
    await trial.other.put(trial.key, "v", level="all")
    allowed = [KvError] if level == "all" else []

    async for _ in trial.turns():
        with suppress(*allowed):
            expect(await trial.call(trial.kv.get_text(trial.key, level=level)), "v")


@activity(balance="round_robin")
async def read_latest(trial):
    async for number in trial.turns():
        revision = (await trial.other.put(trial.key, str(number))).revision
        record = await trial.call(trial.kv.get(trial.key, level="one", min_revision=revision))
        expect(int(record.value), number)
        expect(await trial.call(trial.kv.get_json(trial.key)), number)
        expect(int(await trial.call(trial.kv.get_value(trial.key))), number)


@activity()
async def delete(trial):
    async for _ in trial.turns():
        await trial.other.batch([Put(f"{trial.key}/{name}", "v") for name in "abc"])
        await trial.call(trial.kv.delete(f"{trial.key}/a"))
        expect((await trial.call(trial.kv.delete_range(prefix=f"{trial.key}/"))).deleted, 2)


@activity()
async def transaction(trial):
    async for number in trial.turns():
        result = await trial.call(trial.kv.txn(txn.version(trial.key) == number - 1, txn.Put(trial.key, "v")))
        assert result.succeeded


@activity()
async def increment(trial):
    async for number in trial.turns():
        expect(await trial.call(trial.kv.increment(trial.key)), number)


@activity()
async def batch(trial):
    ops = [*(Put(f"{trial.key}/{name}", "v") for name in "abc"), Get(trial.key)]
    async for number in trial.turns():
        *written, read = await trial.call(trial.kv.batch(ops))
        expect([getattr(result, "version", result) for result in written], [number] * 3)
        expect(read, None)


@activity("many-gets", False)
@activity("many-puts", True)
@activity("many-puts-batching", True, batching=True)
async def many(trial, writes):
    if trial.scenario.begin_s < 0:
        await trial.begin()
        await trial.call(trial.kv.put(trial.key, "v"))

    await trial.at(max(-0.003, trial.scenario.begin_s))
    call = partial(trial.kv.put, value="v", if_absent=True) if writes else trial.kv.get
    await asyncio.gather(*(trial.call(call(f"{trial.key}/{number}")) for number in range(_CROWD)))


@activity()
async def steady_gets(trial):
    """The calls come at a fixed rate, however long they take."""

    async def get_at(moment_s):
        await trial.at(moment_s)
        await trial.call(trial.kv.get(trial.key))

    await asyncio.gather(*(get_at(number / 10) for number in range(1, 61)))


@activity()
async def paging(trial):
    """The fault comes between two pages."""
    prefix = trial.key + "/"
    keys = [f"{prefix}{name}".encode() for name in "ab"]
    await trial.other.batch([Put(key, "v") for key in keys])

    await trial.at(max(-0.5, trial.scenario.begin_s))
    first = await trial.call(trial.kv.range(prefix, limit=1))
    await trial.at(-0.001)
    second = await trial.call(trial.kv.range(prefix, cursor=first.cursor))

    expect([key for key, _ in (*first.records, *second.records)], keys)


@activity(balance="round_robin")
async def listings(trial):
    kv = trial.kv
    prefix = trial.key + "/"
    await trial.other.put(prefix + "a", "v")

    async for _ in trial.turns():
        for listing in (kv.scan, kv.pages, kv.list_keys):
            expect(len(await trial.call(_list(listing(prefix)))), 1)
        expect((await trial.call(kv.count_keys(prefix))).strings, 1)
        expect(len((await trial.call(kv.usage(prefix))).largest), 1)


@activity()
async def dump_and_restore(trial):
    async for number in trial.turns():
        key = f"{trial.key}/{number}"
        await trial.other.put(key, "v")
        parts = await trial.call(_list(trial.kv.dump(key=key)))
        expect((await trial.call(trial.kv.delete_keys(key=key))).left, 0)
        expect(await trial.call(trial.kv.restore(parts)), [None])
        expect(await trial.other.get_text(key), "v")


# -- watches


async def _expect_changes(trial, values, write, moments=CHANGES_AT):
    """The endless iterator `values` must yield what `write` writes, once and in order."""
    seen = []

    async def read():
        async for value in values:
            seen.append(value)  # noqa: PERF401 - the iteration never ends

    async def check():
        await trial.expect_at_end(lambda: seen, await trial.changes(write, moments))

    await while_running(read(), check())


@activity()
async def watch(trial):
    start = (await trial.other.put(trial.key, "before")).revision + 1
    await trial.begin()
    values = (event.value.decode() async for event in trial.kv.watch(trial.key, start=start))
    await _expect_changes(trial, values, partial(trial.other.put, trial.key))


@activity()
async def mirror(trial):
    await trial.begin()
    async with trial.kv.mirror(trial.key + "/") as mirrored:
        values = await trial.changes(lambda value: trial.other.put(f"{trial.key}/{value}", value))
        await trial.expect_at_end(lambda: (sorted(mirrored.snapshot().values()), mirrored.stale), (values, False))
        await trial.call(mirrored.wait_until_current())


# -- leases, locks and elections


@activity("lease-ttl-3", 3)
@activity("lease-ttl-30", 30)
async def lease(trial, ttl):
    await trial.begin()
    held = trial.kv.lease(ttl=trial.ttl(ttl))
    await trial.call(held.begin())
    await trial.call(trial.kv.put(trial.key, "v", lease=held.id))

    assert not await held.wait_lost(max(END_S - trial.now(), 0)), "the lease was lost"
    expect(await trial.other.get_text(trial.key), "v")

    await trial.call(held.end())
    expect(await trial.other.get_text(trial.key), None)


@activity()
async def lease_calls(trial):
    async for _ in trial.turns():
        lease_id = await trial.call(trial.kv.grant(ttl=600))
        expect(list((await trial.call(trial.kv.keep_alive(lease_id))).gone), [])
        expect((await trial.call(trial.kv.lease_status(lease_id))).id, lease_id)
        assert lease_id in await trial.call(trial.kv.leases())
        expect(await trial.call(trial.kv.revoke(lease_id)), 0)


@activity("lock-held", 0)
@activity("lock-held-during-many-gets", _CROWD)
async def lock_held(trial, gets):
    await trial.begin()
    async with trial.kv.lock(trial.key, ttl=trial.ttl()) as lock:
        await trial.at(0.2)
        await asyncio.gather(*(trial.call(trial.kv.get(trial.key)) for _ in range(gets)))
        assert not await lock.wait_lost(max(END_S - trial.now(), 0)), "the lock was lost"
        assert (await trial.call(trial.kv.txn([lock.guard]))).succeeded


@activity()
async def lock_cycle(trial):
    lock = trial.kv.lock(trial.key, ttl=trial.ttl())
    async for _ in trial.turns():
        assert await lock.acquire(wait_s=0)
        await trial.call(lock.release())


@activity("lock-waiter", False)
@activity("lock-waiter-with-limit", True)
async def lock_waiter(trial, limited):
    """The holder leaves 2 s after the fault."""
    holder = trial.other.lock(trial.key, ttl=600)
    await holder.acquire()
    release = asyncio.create_task(trial.changes(lambda _: holder.release(), [2.0]))

    await trial.begin()
    wait_s = 9 + trial.scenario.slack_s - trial.now() if limited else None
    async with trial.kv.lock(trial.key, ttl=trial.ttl(), wait_s=wait_s) as lock:
        assert 2.0 <= trial.now() < END_S + trial.scenario.slack_s
        assert lock.token > holder.token
    await release


@activity()
async def election(trial):
    candidate = trial.kv.elect(trial.key, ttl=trial.ttl())
    await trial.begin()
    assert await candidate.campaign()

    async for number in trial.turns():
        await trial.call(candidate.proclaim(str(number)))
        expect(int((await trial.call(candidate.leader())).value), number)

    await trial.call(candidate.resign())
    expect(await trial.other.elect(trial.key).leader(), None)


@activity()
async def deposed_leader(trial):
    candidate = trial.kv.elect(trial.key, ttl=trial.ttl())
    await trial.begin()
    await candidate.campaign()

    await trial.at(-0.004)
    await trial.other.delete(candidate.key)

    assert await candidate.wait_lost(trial.ttl() + trial.scenario.slack_s), "the deletion was not noticed"


@activity()
async def observe(trial):
    async with trial.other.elect(trial.key, "first", ttl=600) as leadership:
        await trial.begin()
        values = (leader.value.decode() async for leader in trial.kv.elect(trial.key).observe())
        expect(await trial.call(anext(values)), "first")
        await _expect_changes(trial, values, leadership.proclaim)


# -- streams


@activity()
async def publish(trial):
    ids = [await trial.call(trial.kv.publish(trial.key, {"n": str(number)})) async for number in trial.turns()]
    await trial.scenario.healed.wait()
    expect([event.id for event in await trial.other.events(trial.key)], ids)


@activity("follow", CHANGES_AT)
@activity("follow-quiet", [END_S - 2])
async def follow(trial, moments):
    await trial.begin()
    values = (event.text("n") async for event in trial.kv.follow(trial.key, after="0"))
    await _expect_changes(trial, values, lambda value: trial.other.publish(trial.key, {"n": value}), moments)


@activity("consume", CHANGES_AT, 1)
@activity("consume-quiet", [END_S - 2], 20)
async def consume(trial, moments, wait_s):
    """The events of a lost response stay pending until `idle_s` has passed, so they may come out of order."""
    kv = trial.kv
    seen = []

    async def work():
        await trial.call(kv.consume(trial.key, "g", "c"))
        await trial.at(-8.5)
        while True:
            for event in await trial.call(kv.consume(trial.key, "g", "c", wait_s=wait_s, idle_s=10), wait_s):
                expect(await trial.call(kv.acknowledge(trial.key, "g", event)), 1)
                seen.append(event.text("n"))

    async def check():
        values = await trial.changes(lambda value: trial.other.publish(trial.key, {"n": value}), moments)
        await trial.expect_at_end(lambda: sorted(seen), values)

    await trial.other.add_group(trial.key, "g")
    await trial.begin()
    await while_running(work(), check())


@activity()
async def wait_for_events(trial):
    await trial.at(max(-1.0, trial.scenario.begin_s))
    expect(await trial.call(trial.kv.events(trial.key, wait_s=10), extra_s=10), [])


@activity(balance="round_robin")
async def manage_streams(trial):
    kv = trial.kv
    async for number in trial.turns():
        stream = f"{trial.key}/{number}"
        await trial.call(kv.add_group(stream, "g"))
        await trial.call(kv.move_group(stream, "g", after="0"))
        await trial.call(kv.bound_stream(stream, events=7))
        await trial.call(kv.delete_group(stream, "g"))

        info = await trial.call(kv.stream(stream))
        expect((info["bounds"]["events"], info["groups"]), (7, []))
        expect(len(await trial.call(kv.streams(stream))), 1)
        expect(await trial.call(kv.delete_stream(stream)), 0)


# -- administration


@activity(admin=True)
async def backup(trial):
    """A node that still responds gets 30 s to write its snapshot."""
    await trial.begin()
    await trial.call(trial.kv.get(trial.key))

    await trial.at(-0.004)
    file = io.BytesIO()
    expect(await trial.call(trial.kv.backup(file), extra_s=30), len(file.getvalue()))


@activity(admin=True, balance="round_robin")
async def monitor(trial):
    kv = trial.kv
    written = await trial.other.put(trial.key, "v")
    written_at = datetime.fromtimestamp((await trial.other.get(trial.key)).stamp.ms / 1000 + 0.001, UTC)

    async for _ in trial.turns():
        expect(len((await trial.call(kv.cluster())).members), 3)
        expect(len((await trial.call(kv.cluster_document()))["members"]), 3)
        expect(await trial.call(kv.job_queues()), [])
        assert await trial.call(kv.revision_at(written_at)) >= written.revision
    assert "# TYPE" in await trial.call(kv.metrics())


async def _committed(trial, change):
    """A node that cannot apply a change of users or settings in time reports that it is committed."""
    try:
        await trial.call(change)
    except DeadlineExceeded as error:
        expect(error.outcome, "committed")


@activity(admin=True, balance="round_robin")
async def administer(trial):
    """Only changes that can be repeated safely."""
    kv = trial.kv
    await trial.other.add_role("guest")
    await trial.other.add_user("guest")

    await trial.at(max(-0.01, trial.scenario.begin_s))
    await _committed(trial, kv.change_setting("session_window_ms", 60_000))
    expect((await trial.call(kv.settings()))["settings"]["session_window_ms"]["value"], 60_000)

    await _committed(trial, kv.grant_permission("guest", ["read"], key="k"))
    await _committed(trial, kv.grant_role("guest", "guest"))
    assert await trial.call(kv.role("guest")) in await trial.call(kv.roles())
    assert await trial.call(kv.user("guest")) in await trial.call(kv.users())
    if (await trial.call(kv.auth_status()))["enabled"]:
        assert await trial.call(kv.get_token(**APPLICATION))
