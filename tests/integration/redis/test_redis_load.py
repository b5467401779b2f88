"""Heavy but legal load through the Redis protocol: turns of the loop stay short, and memory stays within its budget."""

import asyncio
from unittest import mock

import pytest
from hiredis import pack_command

from kvstore import limits
from kvstore.errors import Overloaded
from kvstore.model import commands, steps
from kvstore.redis.commands import sets
from kvstore.redis.transactions.view import View
from kvstore.redis.wire import large_replies, replies
from tests.support.servers.redis_server import TextRedisFixture
from tests.support.steady import eventually
from tests.support.turns import TurnMeter

MIB = 1 << 20
ELEMENT_COUNT = 600
ELEMENTS = [f"m{number:04}" for number in range(ELEMENT_COUNT)]


@pytest.fixture
async def server():
    async with TextRedisFixture() as server:
        yield server


@pytest.fixture
def small_slices(monkeypatch):
    monkeypatch.setattr(limits, "SLICE_ITEMS_MAX", 16)
    monkeypatch.setattr(limits, "TURN_ITEMS_MAX", 64)
    monkeypatch.setattr(limits, "SLICE_SMALL_ITEMS_MAX", 8)
    monkeypatch.setattr("kvstore.redis.commands.databases.REDIS_KEYS_PAGE_KEYS_MAX", 16)


async def fill(redis):
    await redis("RPUSH", "list", *ELEMENTS)
    await redis("SADD", "set", *ELEMENTS)
    await redis("SADD", "even", *ELEMENTS[::2])
    await redis("HSET", "hash", *(part for name in ELEMENTS for part in (name, name.upper())))
    await redis("ZADD", "ranked", *(part for score, name in enumerate(ELEMENTS) for part in (score, name)))
    await redis("MSET", *(part for name in ELEMENTS for part in (name, name)))
    await redis.transaction(*(f"XADD stream {number}-1 f v" for number in range(ELEMENT_COUNT)))


class EncodedElements:
    """Counts the strings that are encoded in each iteration of the event loop.

    It does not rely on the server's own accounting of work.
    """

    def __init__(self, monkeypatch):
        self.peak = 0
        self._count = 0
        for name in ("encode", "encode_small"):
            monkeypatch.setattr(large_replies, name, self._counting(getattr(replies, name)))

    def _counting(self, encode):
        def counting_encode(reply, protocol):
            data = encode(reply, protocol)
            if not self._count:
                asyncio.get_running_loop().call_soon(setattr, self, "_count", 0)
            self._count += (data or b"").count(b"$")
            self.peak = max(self.peak, self._count)
            return data

        return counting_encode


LARGE_READS = [
    "HGETALL hash",
    "HKEYS hash",
    "HVALS hash",
    "LRANGE list 1 -2",
    "SMEMBERS set",
    "SUNION even set",
    "SINTER set even",
    "SDIFF set even",
    "ZRANGE ranked 0 -1",
    "ZREVRANGEBYSCORE ranked +inf 3 WITHSCORES",
    "XRANGE stream - +",
    "XREVRANGE stream + -",
    "XREAD STREAMS stream 0",
    "KEYS m*",
]


@pytest.mark.parametrize("protocol", [2, 3])
async def test_large_replies_encoded_in_slices_equal_unsliced_ones(server, redis, monkeypatch, protocol):
    await fill(redis)
    clients = [await server.connect() for _ in range(3)]
    for client in (redis, *clients):
        await client("HELLO", protocol)

    monkeypatch.setattr(limits, "SLICE_ITEMS_MAX", 100 * ELEMENT_COUNT)
    expected = [await redis(command) for command in LARGE_READS]

    monkeypatch.setattr(limits, "SLICE_ITEMS_MAX", 16)
    monkeypatch.setattr(limits, "TURN_ITEMS_MAX", 64)
    for command, reply in zip(LARGE_READS, expected, strict=True):
        encoded = EncodedElements(monkeypatch)
        assert await asyncio.gather(*(client(command) for client in clients)) == [reply] * 3, command
        assert 0 < encoded.peak <= 4 * limits.TURN_ITEMS_MAX, command

    assert await redis.transaction(*LARGE_READS[:12]) == expected[:12]
    assert await redis("SINTERCARD 2 set even LIMIT 299") == 299
    assert server.store.budget.used == 0


async def test_large_reply_is_consistent_despite_writes_between_slices(server, redis, small_slices):
    await redis("RPUSH", "list", *ELEMENTS * 5)
    writer = await server.connect()
    await writer("PING")  # the server has accepted the connection
    redis.write("LRANGE list 0 -1")
    while not server.store.budget.usage()["responses"]:
        await asyncio.sleep(0)

    # The write bypasses its socket, which could delay it beyond the last slice.
    server.server_side(writer).data_received(b"LTRIM list 0 0\r\n")
    while len(server.store.machine.collections.get(b"list")) > 1:
        await asyncio.sleep(0)

    assert server.store.budget.usage()["responses"]
    assert await writer.read() == "OK"
    assert await redis.read() == ELEMENTS * 5


@pytest.mark.parametrize("command", [["LPOS list absent"], ["EXISTS", *ELEMENTS]], ids=["LPOS", "EXISTS"])
async def test_concurrent_expensive_reads_run_in_separate_loop_iterations(server, redis, small_slices, command):
    await redis("RPUSH", "list", *ELEMENTS * 10)
    with TurnMeter() as one:
        await redis(*command)

    clients = [await server.connect() for _ in range(10)]
    await eventually(lambda: len(server.server.sessions()) == 1 + len(clients))
    request = pack_command(tuple(" ".join(command).split()))

    # The reads bypass their sockets to arrive together. A late one may share a turn with the head of the queue (SL3).
    with TurnMeter() as ten:
        for client in clients:
            server.server_side(client).data_received(request)
        await asyncio.gather(*(client.read() for client in clients))

    assert limits.TURN_ITEMS_MAX < one.longest <= ten.longest < 2 * one.longest


async def test_oversized_sliced_reply_is_replaced_by_an_error(redis, small_slices, monkeypatch):
    await redis("RPUSH", "list", *ELEMENTS)
    monkeypatch.setattr(limits, "REDIS_REPLY_BYTES_MAX", ELEMENT_COUNT * 13 - 1)
    assert (await redis("LRANGE list 0 -1")).startswith("-TOOLARGE ")
    first, second, length = await redis.transaction("LRANGE list 1 -1", "LRANGE list 1 -1", "LLEN list")
    assert (first, second[:10], length) == (ELEMENTS[1:], "-TOOLARGE ", ELEMENT_COUNT)


async def test_large_samples_are_drawn_in_slices(redis, small_slices):
    await redis("HSET", "hash", *(part for name in ELEMENTS for part in (name, name.upper())))
    with TurnMeter() as meter:
        everything = await redis("HRANDFIELD", "hash", 2 * ELEMENT_COUNT)
    assert (sorted(everything), everything != ELEMENTS) == (ELEMENTS, True)
    assert meter.longest < ELEMENT_COUNT // 4

    repeated = await redis("HRANDFIELD", "hash", -2 * ELEMENT_COUNT, "WITHVALUES")
    assert (len(repeated), [name.upper() for name in repeated[::2]]) == (4 * ELEMENT_COUNT, repeated[1::2])


async def test_write_only_transaction_is_sliced_and_applied_at_one_revision(server, redis, small_slices):
    with mock.patch.object(View, "run", autospec=True, side_effect=View.run) as run:
        peak = 0
        before = 0
        writing = asyncio.create_task(redis.transaction(*(f"SET {name} v" for name in ELEMENTS)))
        while not writing.done():
            peak = max(peak, run.call_count - before)
            before = run.call_count
            await asyncio.sleep(0)

    assert writing.result() == ["OK"] * ELEMENT_COUNT
    assert 0 < peak <= limits.TURN_ITEMS_MAX
    assert {record.mod_revision for record in server.store.records.values()} == {server.store.revision}


async def test_stored_union_is_computed_in_slices_and_recomputed_if_a_set_changes(server, redis, small_slices):
    await fill(redis)
    parts = sets._parts
    in_turn = []
    counts = []

    def counted_parts(members):
        for part in parts(members):
            if not in_turn:
                asyncio.get_running_loop().call_soon(in_turn.clear)
            in_turn.extend(part)
            counts.append(len(in_turn))
            if len(counts) == 2:
                server.store.apply(commands.atomic_batch((), [steps.SetAdd((b"even",), (b"late",))]))
            yield part

    with mock.patch.object(sets, "_parts", counted_parts):
        assert await redis.transaction("SUNIONSTORE stored even set", "SCARD stored") == [ELEMENT_COUNT + 1] * 2
    assert max(counts) < ELEMENT_COUNT


@pytest.mark.parametrize("command", ["SUNION even set absent", "SINTER set even", "SDIFF set even"])
async def test_large_sets_are_combined_in_shards(redis, small_slices, monkeypatch, command):
    await redis.transaction(f"SADD set {' '.join(ELEMENTS)}", f"SADD even {' '.join(ELEMENTS[::2])}")
    expected = await redis(command)

    monkeypatch.setattr("kvstore.redis.commands.sets.REDIS_SET_SHARD_MEMBERS_MAX", 100)
    with mock.patch.object(sets, "_parts", side_effect=sets._parts) as parts:
        assert sorted(await redis(command)) == sorted(expected)
    assert parts.call_count > ELEMENT_COUNT // 100


async def test_spop_of_a_large_set_does_not_visit_every_member(redis):
    await redis("SADD", "set", *ELEMENTS, *(name.upper() for name in ELEMENTS))

    with mock.patch.object(sets, "sample", side_effect=AssertionError):
        popped = [await redis("SPOP set"), *await redis("SPOP set 600")]
        in_transaction, left = await redis.transaction("SPOP set 50", "SCARD set")
    popped += in_transaction + await redis("SPOP set 1000")

    assert left == 2 * ELEMENT_COUNT - 651
    assert sorted(popped) == sorted(ELEMENTS + [name.upper() for name in ELEMENTS])


async def test_scan_cursors_survive_conversion_to_floating_point(redis):
    await fill(redis)
    for command in (["SCAN"], ["HSCAN", "hash"], ["SSCAN", "set"], ["ZSCAN", "ranked"]):
        cursor = "0"
        seen = set()
        pages = 0
        while not pages or cursor != "0":
            cursor, page = await redis(*command, f"{float(cursor):.0f}", "COUNT", 100)
            seen |= set(page)
            pages += 1
        assert seen >= set(ELEMENTS), command
        assert pages >= ELEMENT_COUNT // 100, command


# Blocked clients and subscribers.


async def test_blocked_workers_pop_in_small_groups_and_all_get_jobs(server, redis, monkeypatch):
    monkeypatch.setattr("kvstore.node.datatypes.queues.QUEUE_WOKEN_MAX", 4)
    workers = [await server.blocked("BLPOP jobs 0") for _ in range(30)]
    write = server.store.write
    in_flight = []

    async def tracking_write(op, **options):
        assert len(in_flight) <= 5  # and the release of hand-outs
        in_flight.append(op)
        try:
            await asyncio.sleep(0)
            return await write(op, **options)
        finally:
            in_flight.pop()

    monkeypatch.setattr(server.store, "write", tracking_write)
    await redis("RPUSH", "jobs", *ELEMENTS[:30])
    assert [await worker.read() for worker in workers] == [["jobs", name] for name in ELEMENTS[:30]]


async def test_write_refusal_keeps_workers_blocked_and_gives_others_a_loading_error(server, redis, monkeypatch):
    await redis("RPUSH jobs a")
    write = server.store.write
    refused = []

    async def overloaded(op, **options):
        if len(refused) < 3:
            refused.append(op)
            raise Overloaded("16384 writes are waiting already")
        return await write(op, **options)

    monkeypatch.setattr(server.store, "write", overloaded)
    assert await redis("LPOP jobs") == "-LOADING OVERLOADED 16384 writes are waiting already"
    assert await redis("BLPOP jobs 0") == ["jobs", "a"]


async def test_one_mset_of_many_keys_reaches_a_keyspace_subscriber(server, redis):
    subscriber = await server.connect()
    keys = [f"page:{number:04}" for number in range(1_500)]
    await subscriber("SUBSCRIBE __keyevent@0__:set")

    await redis("MSET", *(part for key in keys for part in (key, 1)))
    assert [(await subscriber.read())[2] for _ in keys] == keys


async def test_messages_reach_many_subscribers_in_slices_and_in_order(server, redis, small_slices):
    subscribers = [await server.connect() for _ in range(40)]
    for number, subscriber in enumerate(subscribers):
        await subscriber("PSUBSCRIBE new*" if number % 2 else "SUBSCRIBE news")
    late = await server.connect()

    with TurnMeter() as meter:
        await redis.transaction(*(f"PUBLISH news {name}" for name in ELEMENTS[:10]))
        await late("SUBSCRIBE news")
        await redis("PUBLISH news last")
        for subscriber in subscribers:
            assert [(await subscriber.read())[-1] for _ in range(11)] == [*ELEMENTS[:10], "last"]

    assert await late.read() == ["message", "news", "last"]
    assert meter.total > 40 * 4  # at least one write for each subscriber
    assert meter.longest <= 2 * limits.TURN_ITEMS_MAX


# The memory budget.


@pytest.fixture
def budget(server, monkeypatch):
    """A memory budget of 8 MiB for buffers, with a clock that the test advances. It records its peak usage."""
    budget = server.store.budget
    budget.bytes_max = 8 * MIB
    budget.now = 0.0
    budget.peak = 0
    budget.clock = lambda: budget.now
    account_class = type(budget.account("requests"))
    add = account_class.add

    def recording_add(account, size):
        add(account, size)
        budget.peak = max(budget.peak, budget.used)

    monkeypatch.setattr(account_class, "add", recording_add)
    return budget


async def test_open_transactions_share_the_budget_and_the_largest_is_refused(server, budget):
    clients = [await server.connect() for _ in range(5)]
    for number, client in enumerate(clients):
        await client("MULTI")
        for _ in range(40 if number else 60):
            assert await client("SET", "k", "x" * 40_000) == "QUEUED"

    assert await clients[0].closed()
    assert budget.peak <= budget.bytes_max
    assert await clients[-1]("EXEC") == ["OK"] * 40


async def test_large_argument_waits_for_memory_before_it_is_refused(redis, budget):
    with budget.account("requests") as other:
        other.add(budget.bytes_max // 2)
        redis.write("SET", "k", "x" * 100_000)

        async def refusal():
            reply = asyncio.create_task(redis.read())
            while not reply.done():
                budget.now += 1
                await asyncio.wait([reply], timeout=limits.BUFFER_POLL_S)
            return reply.result()

        assert (await refusal()).startswith("-LOADING OVERLOADED the buffers")
        assert budget.now >= limits.BUFFER_WAIT_S_MAX

        redis.write("SET", "k", "y" * 100_000)
        await eventually(lambda: budget.used > other.size)
    assert await redis.read() == "OK"
    assert await redis("GET k") == "y" * 100_000


async def test_watched_keys_and_channels_count_against_the_budget_until_released(redis, budget):
    await redis("WATCH", *ELEMENTS)
    await eventually(lambda: budget.used > 400 * ELEMENT_COUNT)

    await redis("UNWATCH")
    await eventually(lambda: budget.used == 0)

    for command, charged in (("SUBSCRIBE", True), ("UNSUBSCRIBE", False)):
        redis.write(command, *ELEMENTS)
        assert [(await redis.read())[1] for _ in ELEMENTS] == ELEMENTS
        await eventually(lambda charged=charged: budget.used > 400 * ELEMENT_COUNT if charged else budget.used == 0)


@pytest.mark.parametrize("command", ["LRANGE list 0 -1", "GET k"])
async def test_large_reads_wait_until_unread_replies_count_as_stalled(server, redis, budget, command):
    await redis("RPUSH", "list", *["x" * 1_000] * 1_000)
    await redis("SET", "k", "x" * 1_000_000)
    expected = await redis(command)

    idle = [await server.connect_with_small_buffers() for _ in range(12)]
    for client in idle:
        client.write(command)
    await eventually(lambda: budget.used > 2 * MIB)

    assert await (await server.connect())("LLEN list") == 1_000
    assert not budget.evictions["responses"]

    def evicted_as_time_passes():
        budget.now += 1
        return budget.evictions["responses"] >= 4

    await eventually(evicted_as_time_passes)
    for client in idle:
        client.writer.transport.abort()
    assert await redis(command) == expected
    assert budget.peak <= budget.bytes_max // 2 + MIB


async def test_stuck_subscribers_are_evicted_and_a_reading_one_gets_every_message(server, redis, budget):
    stuck = [await server.connect_with_small_buffers() for _ in range(6)]
    prompt = await server.connect()
    for subscriber in (*stuck, prompt):
        await subscriber("SUBSCRIBE news")

    for _ in range(80):
        await redis("PUBLISH", "news", "x" * 50_000)
        assert len((await prompt.read())[2]) == 50_000

    assert budget.peak <= budget.bytes_max
    assert budget.evictions["responses"] >= 4

    readers = [asyncio.create_task(subscriber.read_until_closed()) for subscriber in stuck]
    assert {reply[0] for reply in await next(asyncio.as_completed(readers))} == {"message"}
    for reading in readers:
        reading.cancel()


def publish_at_once(server, channels, size):
    server.store.apply(commands.atomic_batch((), [steps.Publish((name.encode(),), b"x" * size) for name in channels]))


@pytest.mark.parametrize("other_channels", [0, 1_100])
async def test_dropped_backlog_disconnects_only_subscribers_that_missed_a_message(server, budget, other_channels):
    subscribers = {}
    for command in ("SUBSCRIBE busy", "PSUBSCRIBE b*", "SUBSCRIBE quiet", "PSUBSCRIBE q*"):
        subscribers[command] = await server.connect()
        await subscribers[command](command)

    publish_at_once(server, map(str, range(other_channels)), size=1)
    for _ in range(9):
        publish_at_once(server, ["busy"], size=1_000_000)
    assert budget.evictions["messages"] == 1

    publish_at_once(server, ["busy", "quiet"], size=1)
    served = [command for command, client in subscribers.items() if not await client.closed()]
    # With too many channels to remember, any pattern may have missed a message.
    assert served == (["SUBSCRIBE quiet"] if other_channels else ["SUBSCRIBE quiet", "PSUBSCRIBE q*"])


async def test_clients_are_evicted_before_a_moderate_backlog_although_it_is_larger(server, redis, budget):
    await redis("SUBSCRIBE news")
    for _ in range(15):
        budget.account("responses", lambda _reason: None).add(MIB // 2)

    publish_at_once(server, ["news"] * 20, size=50_000)
    assert budget.evictions["responses"]
    assert [(await redis.read())[0] for _ in range(20)] == ["message"] * 20


@pytest.mark.parametrize(("channels", "is_spared"), [(100, True), (2_500, False)])
async def test_quiet_subscriber_is_spared_unless_its_channels_crowd_the_budget(server, budget, channels, is_spared):
    subscriber = await server.connect()
    names = [f"{number:01000}" for number in range(channels)]
    for name in names:
        await subscriber("SUBSCRIBE", name)
    assert budget.used > limits.BUFFER_SMALL_BYTES

    budget.now += limits.BUFFER_STALLED_S + 1
    budget.admits(budget.admitted_bytes_max)
    assert budget.evictions["requests"] == (0 if is_spared else 1)


async def test_popped_element_returns_if_its_unread_reply_is_dropped(server, redis, budget):
    await redis("RPUSH", "jobs", "x" * 1_000_000)
    worker = await server.connect_with_small_buffers()
    worker.write("LPOP jobs")
    await eventually(lambda: server.handouts and budget.usage()["responses"])

    budget.bytes_max = 0
    budget.enforce()
    budget.bytes_max = 8 * MIB
    await eventually(lambda: not server.handouts)
    assert await redis("LLEN jobs") == 1
