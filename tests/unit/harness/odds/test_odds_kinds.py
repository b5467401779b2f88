"""The table of a trial's requests has a row for everything that takes a level."""

import errno
from collections import defaultdict
from functools import partial
from unittest.mock import Mock

import pytest

from kvjepsen.odds.clusters import RealCluster
from kvjepsen.odds.kinds import DELETE, KINDS, PUT, READ, READS, WRITES, Content, part_of
from kvjepsen.odds.plan import LEVELS
from kvjepsen.odds.probes import Probe, Probes
from kvjepsen.odds.protocols import Call, Http, Redis, Reply
from kvjepsen.run.setup import SetupFailed
from kvstore.http.routes import ROUTES, match_path
from kvstore.redis.commands import COMMANDS

# Most Redis commands only compute a result, and one executor applies the level to all of them. Those that are `served`
# have their own code for it. Each needs a row, unless it shares that code with the command on the right.
SHARES_CODE_WITH = {
    "FLUSHALL": "FLUSHDB",
    "EVALSHA": "EVAL",
    **dict.fromkeys(["BRPOP", "BLMPOP", "BLMOVE", "BRPOPLPUSH", "BZPOPMIN", "BZPOPMAX", "BZMPOP"], "BLPOP"),
    **dict.fromkeys(["XREVRANGE", "XLEN", "XINFO", "XPENDING"], "XRANGE"),
}
ON_KEYS = [command for command in COMMANDS if command.writes or "readonly" in command.flags]


@pytest.fixture(scope="module")
def levels_sent():
    """The levels at which each route and Redis command is sent."""
    levels = defaultdict(set)
    for kind in KINDS:
        if isinstance(kind.request, Http) and kind.request.adds_level:
            method, target = kind.request.line.split()
            levels[method, match_path(target.partition("?")[0])[0]].update(kind.levels)
        elif isinstance(kind.request, Redis):
            for name, *_ in kind.request.commands:
                levels[name].update(kind.levels)
    return levels


def test_each_route_is_sent_at_each_level_that_it_takes(levels_sent):
    taken = {
        (route.method, route.path): set(parameter.schema["enum"])
        for route in ROUTES
        for parameter in route.operation.query.parameters
        if parameter.name == "level"
    }
    assert len(taken) >= 16
    assert {route: levels_sent[route] for route in taken} == taken


def test_each_redis_command_that_writes_at_one_is_sent_at_every_level(levels_sent):
    names = [command.name for command in COMMANDS if command.at_one]
    assert "DEL" in names
    assert [name for name in names if levels_sent[name] != set(LEVELS)] == []


def test_each_redis_command_with_its_own_code_has_a_row(levels_sent):
    names = {SHARES_CODE_WITH.get(command.name, command.name) for command in ON_KEYS if command.served}
    assert [name for name in names if "quorum" not in levels_sent[name]] == []


def test_each_group_of_redis_commands_has_rows_that_write_and_read(levels_sent):
    groups = {(command.group, command.writes) for command in ON_KEYS}
    assert {(command.group, command.writes) for command in ON_KEYS if levels_sent[command.name]} == groups


def test_each_checked_write_has_a_read_of_its_type():
    assert {write.holds for write in WRITES if write.after is not None} <= {read.holds for read in READS}


def test_names_are_unique():
    assert len({kind.name for kind in KINDS}) == len(KINDS)


def test_the_parts_cover_the_table_and_each_has_the_plain_requests():
    parts = [part_of(KINDS, f"trial {number}") for number in range(200)]
    assert {kind for part in parts for kind in part} == set(KINDS)
    assert all({PUT, DELETE, READ} <= set(part) and len(part) < len(KINDS) / 4 for part in parts)


def test_a_value_agrees_with_any_content_but_nothing():
    assert [content for content in Content if not Content.PRESENT.agrees_with(content)] == [Content.ABSENT]
    assert not Content.OLD.agrees_with(Content.NEW)


async def test_request_that_lacks_a_file_descriptor_does_not_count_as_refused(monkeypatch):
    monkeypatch.setattr("asyncio.open_connection", Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
    call = Call(partial(RealCluster.connect, Mock(), "n1"), "key", "quorum", timeout_s=1.0)

    with pytest.raises(SetupFailed, match="ulimit -n"):
        await PUT.request.send(call)


async def test_no_read_names_the_revision_of_a_delete_that_found_nothing():
    def reads_after(reply):
        probes = Probes(Mock(names=["n1", "n2"]), KINDS, "key-", leader="n1")
        delete = Probe(DELETE, "quorum", "n1", "key", reply=reply)
        return {read.kind.name for read in probes._sure_reads(delete, KINDS)}

    assert reads_after(Reply(status=200, revision=5)) - reads_after(Reply(status=404)) == {
        "http/read with min_revision"
    }
