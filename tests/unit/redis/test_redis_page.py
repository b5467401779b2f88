"""The Redis pages match the tables of commands and the limits. Other limits: test_bounds_page.py."""

import pytest

from kvstore import limits
from kvstore.errors import KvError, Unavailable, _class_tree
from kvstore.redis import page
from kvstore.redis.commands import COMMANDS, find
from kvstore.redis.commands.unsupported import UNSUPPORTED
from kvstore.redis.transactions.executor import REDIS_CLAIM_AFTER_ATTEMPTS, REDIS_CLAIM_AFTER_S
from kvstore.redis.wire import error_replies
from tests.support.commands import ROOT

REFERENCE = ROOT / "docs/reference"

REQUIRED_COMMANDS = """
PING ECHO HELLO AUTH SELECT QUIT CLIENT COMMAND CONFIG INFO DBSIZE TIME GET SET SETNX SETEX GETSET GETDEL MGET MSET
MSETNX DEL UNLINK EXISTS TYPE STRLEN APPEND INCR INCRBY DECR DECRBY EXPIRE PEXPIRE TTL PTTL PERSIST SCAN KEYS MULTI EXEC
DISCARD WATCH UNWATCH WAIT SUBSCRIBE PSUBSCRIBE READONLY READWRITE KV.LEVEL
"""


def test_page_of_commands_is_up_to_date() -> None:
    assert (REFERENCE / "redis-commands.md").read_text(encoding="utf-8") == page.page(), "run `make generate`"


@pytest.mark.parametrize("name", REQUIRED_COMMANDS.split())
def test_required_command_is_implemented(name: str) -> None:
    command = find(name.lower().encode())
    assert command is not None
    assert command.name == name
    assert command.local or command.served or command.pure


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: command.name)
def test_command_table_row_is_consistent(command) -> None:
    assert command.name not in UNSUPPORTED
    assert sum(find(each.name.encode()) is each for each in COMMANDS) == len(COMMANDS)
    assert command.pure or not command.writes or command.group in ("stream", "server")
    assert not command.keys[0] or command.arity != 1
    assert ("write" in command.flags) + ("readonly" in command.flags) < 2
    assert command.summary.endswith(".")
    if command.keys[0]:
        arguments = [command.name.encode(), *(b"%d" % number for number in range(1, max(abs(command.arity), 5)))]
        assert command.keys_of(arguments)[0] == b"%d" % command.keys[0]


def test_keys_of_extracts_each_commands_keys() -> None:
    arguments = [b"", b"a", b"1", b"b", b"2"]
    assert find(b"MSET").keys_of(arguments) == [b"a", b"b"]
    assert find(b"DEL").keys_of(arguments) == [b"a", b"1", b"b", b"2"]
    assert find(b"GET").keys_of(arguments) == [b"a"]
    assert find(b"PING").keys_of(arguments) == []


def test_every_error_has_a_documented_prefix() -> None:
    leaves = [
        cls
        for cls in _class_tree(KvError)
        if cls not in (KvError, Unavailable) and cls.__module__ == KvError.__module__
    ]
    leaves.append(Unavailable)  # it is also raised as it is, by a node that cannot serve
    assert set(error_replies.PREFIXES) == set(leaves)
    assert set(error_replies.PREFIXES.values()) | {error_replies.UNKNOWN_OUTCOME, error_replies.LEVEL_NOT_MET} <= set(
        error_replies.MEANINGS
    )

    for cls in leaves:
        reply = error_replies.error_reply(cls("why\r\n-it is so", outcome="not_applied", missing=("n2", "n3")))
        assert reply.split(b" ")[0].decode() in error_replies.MEANINGS
        assert b"missing n2,n3" in reply
        assert b"\n" not in reply
        assert error_replies.prefix_of(cls("why", outcome="unknown")) == "UNKNOWNOUTCOME"
        assert error_replies.prefix_of(cls("why", outcome="committed")) == "LEVELNOTMET"


def test_documented_limits_match_the_code() -> None:
    page = " ".join((REFERENCE / "redis.md").read_text(encoding="utf-8").split())
    for text in (
        f"has {limits.REDIS_SUBSCRIPTIONS_MAX} subscriptions at most",
        f"has {limits.REDIS_QUEUED_COMMANDS_MAX:,} commands at most",
        f"The longest is {limits.KEY_TTL_MS_MAX // 86_400_000:,} days",
        f"After {REDIS_CLAIM_AFTER_ATTEMPTS} attempts or {REDIS_CLAIM_AFTER_S:g} s",
        f"After {limits.REDIS_COMMAND_S_MAX:g} s more",
    ):
        assert text in page, text
