"""`kv jobs` and its query, on keys in the formats of the job libraries.

tests/e2e/redis/test_job_queues.py runs the libraries themselves.
"""

import json
from unittest.mock import AsyncMock, Mock

import pytest

from kvcli import main
from kvstore import limits
from kvstore.client import AsyncClient
from kvstore.model.features import LEVEL
from kvstore.node.datatypes.jobs import job_queues
from tests.support.servers.redis_server import TextRedisFixture

KEYS = {
    "arq": ["ZADD arq:queue 1 a 2 b 3 c 9000 later", "SET arq:in-progress:a 1", "SET arq:in-progress:elsewhere 1"],
    "bullmq": [
        *("HSET bull:mail:meta version 1", "HSET bull:mail:1 name a", "HSET bull:other:1 name a", "SADD bull:x a"),
        *("RPUSH bull:mail:wait 1", "ZADD bull:mail:prioritized 1 2", "RPUSH bull:mail:active 3"),
        "ZADD bull:mail:failed 1 4",
    ],
    "celery": [
        "SADD _kombu.binding.tasks urgent\x06\x16\x06\x16mail",
        "SADD _kombu.binding.celery.pidbox \x06\x16\x06\x16worker.celery.pidbox",
        *("RPUSH mail a b", "RPUSH mail\x06\x163 c"),
        'HSET unacked 1 [{"a":{}},"","mail"] 2 [{},"tasks","urgent"] 3 [{},"","other"] 4 nonsense',
    ],
    "dramatiq": ["HSET dramatiq:mail.msgs a 1 b 2 c 3", "RPUSH dramatiq:mail a b", "HSET dramatiq:mail.DQ.msgs d 4"],
    "huey": ["RPUSH huey.redis.mail a b", "ZADD huey.schedule.mail 1 c", "RPUSH huey.running.mail d"],
    "rq": [
        "SADD rq:queues rq:queue:mail",
        "RPUSH rq:queue:mail a b",
        "ZADD rq:wip:mail 1 c",
        "ZADD rq:failed:mail 1 d",
    ],
    "taskiq": [
        *("XGROUP CREATE taskiq taskiq 0 MKSTREAM", *["XADD taskiq * data a"] * 3),
        "XREADGROUP GROUP taskiq worker COUNT 1 STREAMS taskiq >",
    ],
}
# The queue's name, and its waiting, running, scheduled and failed jobs.
SIZES = {
    "arq": (b"arq:queue", 2, 1, 1, None),
    "bullmq": (b"mail", 2, 1, 0, 1),
    "celery": (b"mail", 3, 2, None, None),
    "dramatiq": (b"mail", 2, 1, 1, 0),
    "huey": (b"mail", 2, 1, 1, None),
    "rq": (b"mail", 2, 1, 0, 1),
    "taskiq": (b"taskiq", 2, 1, None, None),
}


async def test_the_queues_of_each_library_are_found_in_their_database(monkeypatch):
    async with TextRedisFixture(LEVEL) as server:

        async def listed(database):
            return (await server.store.view(job_queues(database, now_ms=5_000), timeout_s=60)).queues

        redis = await server.connect()
        await redis("MSET rq:queues text unacked text taskiq text _kombu.binding.x text")
        await redis("SELECT 3")
        for command in (command for commands in KEYS.values() for command in commands):
            assert not str(await redis(command)).startswith("-")

        assert await listed(None) == await listed(3) == [(3, library, sizes) for library, sizes in SIZES.items()]
        assert await listed(0) == []

        monkeypatch.setattr(limits, "JOB_KEYS_EXAMINED_MAX", 3)
        assert (3, "celery", (b"mail", 3, None, None, None)) in await listed(3)


@pytest.mark.parametrize(
    "add_queue",
    [
        "ZADD arq:queue:{0} 1 job",
        "HSET bull:{0}:meta version 1",
        "SADD _kombu.binding.tasks {0}\x06\x16\x06\x16{0}",
        "SADD _kombu.binding.{0} {0}\x06\x16\x06\x16{0}",
        "HSET dramatiq:{0}.msgs a 1",
        "RPUSH huey.redis.{0} job",
        "SADD rq:queues rq:queue:{0}",
    ],
)
async def test_the_list_is_marked_truncated_once_a_queue_is_missing(add_queue, monkeypatch):
    monkeypatch.setattr(limits, "JOB_KEYS_EXAMINED_MAX", 3)
    async with TextRedisFixture(LEVEL) as server:
        redis = await server.connect()
        for count in range(1, 5):
            await redis(add_queue.format(count))
            listing = await server.store.view(job_queues(None, now_ms=5_000), timeout_s=60)
            assert listing.truncated == (len(listing.queues) < count)
        assert listing.truncated


@pytest.mark.parametrize("truncated", [False, True])
@pytest.mark.parametrize("as_json", [False, True])
def test_the_command_prints_a_row_for_each_queue(as_json, truncated, monkeypatch, capfd):
    queue = {"database": 1, "library": "huey", "queue": "a\nb", "waiting": 2, "running": None}
    queue |= {"scheduled": 0, "failed": None}
    reply = Mock(body=json.dumps({"queues": [queue], "truncated": truncated}).encode())
    monkeypatch.setattr(AsyncClient, "_send", AsyncMock(return_value=reply))

    assert main.run(["jobs", *["-o", "json"] * as_json]) == 0
    printed, warning = capfd.readouterr()
    assert ("truncated" in warning) == truncated
    if as_json:
        assert json.loads(printed) == {"queues": [queue], "truncated": truncated}
    else:
        assert printed.splitlines()[-1].split() == ["1", "huey", "a\\nb", "2", "-", "0", "-"]
