"""Every command on keys has a footprint, so it waits for its node's pending writes at level one to those keys."""

import pytest

from kvstore.model.footprints import footprint_of
from kvstore.model.primitives import Level
from kvstore.redis import lua
from kvstore.redis.commands import COMMANDS
from tests.support.servers.redis_server import TextRedisFixture

# These need no permission on any key. INFO is among them: it reports what its node has applied.
KEYLESS = ("open", "known", "each", "channels", "publish")
# For the commands that cannot do with the key k, followed by ones.
SAMPLES = """SCAN 0; KEYS *; DBSIZE; FLUSHDB; FLUSHALL; BITOP NOT x k; BITFIELD k GET u8 0; BITFIELD_RO k GET u8 0;
GETBIT k 2; GETRANGE k 0 1; SUBSTR k 0 1; LMPOP 1 k LEFT; LMOVE k x LEFT LEFT; LINSERT k BEFORE 1 1; BLPOP k 0.001;
BRPOP k 0.001; BLMPOP 0.001 1 k LEFT; BLMOVE k x LEFT LEFT 0.001; BRPOPLPUSH k x 0.001; SINTERCARD 1 k; SINTERSTORE x k;
SUNIONSTORE x k; SDIFFSTORE x k; ZINTERSTORE x 1 k; ZMPOP 1 k MIN; BZPOPMIN k 0.001; BZPOPMAX k 0.001;
BZMPOP 0.001 1 k MIN; ZREMRANGEBYLEX k - +; ZRANGEBYLEX k - +; ZREVRANGEBYLEX k + -; ZLEXCOUNT k - +; XREAD STREAMS k 0;
XTRIM k MAXLEN 0; XINFO STREAM k; XGROUP CREATE k g 0; XREADGROUP GROUP g c STREAMS k >; ZUNIONSTORE x 1 k"""
CALL = "return(redis.pcall(unpack(ARGV)))"
FORMS = {
    "alone": "{}",
    "transaction": "MULTI; {}; EXEC",
    "writing transaction": "MULTI; {}; SET other 1; EXEC",
    "script": f"EVAL {CALL} 0 {{}}",
}


def sample(command):
    for line in SAMPLES.split(";"):
        if line.split()[0] == command.name:
            return line.strip()
    return f"{command.name} k" + " 1" * (abs(command.arity) - 2)


def commit_only_within_footprints(store):
    """The store commits its pending writes when a request has their key in its footprint, and not before."""
    ensure_fresh = store.ensure_fresh
    view = store.view

    def wait_for(footprint, level=Level.QUORUM):
        for part in footprint:
            start, end = part if isinstance(part, tuple) else (part, part + b"\0")
            if level is not Level.ONE and any(store.pending_keys(start, end)):
                store.commit_pending()

    def read(pending, level, deadline):
        wait_for(pending.footprint(), level)
        ensure_fresh(pending, level, deadline)

    async def query(query, *, level=Level.QUORUM, **options):
        wait_for(query.footprint, level)
        return await view(query, level=level, **options)

    def write(op):
        wait_for(footprint_of([op], store.machine.lease_keys))
        return store.apply(op)

    store.ensure_fresh = read
    store.view = query
    store.apply_submitted = write


@pytest.fixture
async def server():
    async with TextRedisFixture() as server:
        yield server


@pytest.mark.parametrize("first", ["SET k 1", pytest.param("DEL k", marks=pytest.mark.long)])
@pytest.mark.parametrize("form", FORMS)
async def test_every_command_waits_for_a_pending_write_of_its_key(server, redis, form, first):
    if form == "script" and not lua.is_installed():
        pytest.skip("needs lupa")

    commit_only_within_footprints(server.store)
    before = "SET k 0" if first == "DEL k" else "PING"
    overtaking = {}

    for command in COMMANDS:
        if command.needs in KEYLESS or command.group == "scripting":  # a script reads through the other commands
            continue
        await redis.pipeline(f"DEL k x 1; {before}; KV.LEVEL one; {first}; KV.LEVEL quorum")
        assert server.store.pending
        replies = await redis.pipeline(FORMS[form].format(sample(command)))
        if server.store.pending and "not allowed" not in str(replies):
            overtaking[command.name] = replies

    assert overtaking == {}, "if a reply is an error about the arguments, add a valid call to SAMPLES"


@pytest.mark.parametrize("level", ["one", "quorum"])
async def test_dbsize_counts_the_pending_writes_of_its_own_database(server, redis, level):
    commit_only_within_footprints(server.store)
    await redis.pipeline("SET a 1; KV.LEVEL one; DEL a; SET b 1; SET c 1; SELECT 1; SET d 1; SELECT 0")
    await redis(f"KV.LEVEL {level}")
    assert await redis.transaction("DBSIZE") == [2]
    assert await redis("DBSIZE") == 2
