"""The checker of Redis replies accepts what Redis may answer, and nothing else."""

import pytest

from kvjepsen import limits
from kvjepsen.checking.redis.history import UNKNOWN_OUTCOME, Exchange, check
from kvjepsen.checking.redis.model import Error
from kvjepsen.checking.verdict import Verdict

REFUSED = Error("NOQUORUM")


def history(*steps):
    """Each step is a pipeline of (command, reply), or a list of pipelines that overlap. Steps follow each other.

    A pipeline has its own connection, unless it begins with a number.
    """
    exchanges = []
    now = 0
    for step in steps:
        answered = now + 100
        for pipeline in step if isinstance(step, list) else [step]:
            numbered = isinstance(pipeline[0], int)
            connection, words = (pipeline[0], pipeline[1:]) if numbered else (1_000 + now, pipeline)
            for command, reply in zip(words[::2], words[1::2], strict=True):
                now += 1
                answered += 1
                exchanges.append(Exchange(connection, tuple(command.split()), reply, now, answered))
        now = answered
    return exchanges


def transaction(reply, *commands):
    return ("MULTI", "OK", *(word for command in commands for word in (command, "QUEUED")), "EXEC", reply)


SET_A = ("SET a 1", "OK")
SET_B = ("SET b 1", "OK")
WATCH_A = (1, "WATCH a", "OK")
COMMITS = (1, *transaction(["OK"], "SET b 2"))
ABORTS = (1, *transaction(None, "SET b 2"))
INVALIDATE = "EVAL invalidate 0 [ab]"

VALID = {
    "a read that overlaps a write sees either value": ([SET_A, ("GET a", None), ("GET a", "1")],),
    "concurrent increments in any order": ([("INCR a", 2), ("INCR a", 1)], ("GET a", "2")),
    "a wrong type": (SET_A, ("LPUSH a x", Error("WRONGTYPE"))),
    "members in any order": (("SADD a x y", 2), ("SMEMBERS a", ["y", "x"])),
    "any time to live": (("SET a 1 EX 100", "OK"), ("APPEND a 2", 2), ("TTL a", 97)),
    "a refused write has no effect": (("SET a 1", REFUSED), ("GET a", None)),
    "an unknown write never happens": (("INCR a", UNKNOWN_OUTCOME), ("GET a", None)),
    "an unknown write happens late": (("INCR a", UNKNOWN_OUTCOME), ("GET a", None), ("GET a", "1")),
    "an unknown write happens after its successor": (("SET a 2", UNKNOWN_OUTCOME, *SET_A), ("GET a", "2")),
    "a script keeps what it wrote before an error": (
        ("RPUSH a x", 1),
        SET_B,
        ("EVAL requeue 2 a b", Error("WRONGTYPE")),
        ("EXISTS a", 0),
    ),
    "a transaction goes on after an error": (SET_A, transaction([Error("WRONGTYPE"), 2], "LLEN a", "INCR a")),
    "a discarded transaction": (("MULTI", "OK", "SET a 1", "QUEUED", "DISCARD", "OK"), ("GET a", None)),
    "a change aborts": (WATCH_A, SET_A, ABORTS, ("GET b", None)),
    "a write that changes nothing aborts": (WATCH_A, ("DEL a", 0), ABORTS),
    "a write that changes nothing does not abort": (WATCH_A, ("DEL a", 0), COMMITS),
    "a refused WATCH watches nothing": ((1, "WATCH a", REFUSED), SET_A, COMMITS),
    "UNWATCH": (WATCH_A, SET_A, (1, "UNWATCH", "OK"), COMMITS),
    "KEYS is not atomic for collections": (
        ("SADD a x", 1),
        [("RENAME a b", "OK"), ("KEYS [ab]", ["b", "a"]), ("KEYS [ab]", [])],
    ),
    "KEYS sees its own transaction": (transaction(["OK", ["a"]], "SET a 1", "KEYS [ab]"),),
    "SCAN repeats a key, and misses a new one": (
        SET_B,
        (1, "SCAN 0 MATCH [ab]", ["7", ["b"]]),
        SET_A,
        (1, "SCAN 7 MATCH [ab]", ["0", ["b"]]),
    ),
    "an invalidation misses a concurrent write": (SET_A, [SET_B, (INVALIDATE, ["a"])], ("MGET a b", [None, "1"])),
    "an invalidation without a reply": (SET_A, SET_B, (INVALIDATE, UNKNOWN_OUTCOME), ("EXISTS a b", 0)),
}
INVALID = {
    "a stale read": (SET_A, ("GET a", None)),
    "a lost update": ([("APPEND a x", 1), ("APPEND a y", 1)],),
    "a string in place of a number": (("INCR a", "1"),),
    "a missing type error": (SET_A, ("LPUSH a x", 1)),
    "an internal error": (("GET a", Error("INTERNAL")),),
    "a lost time to live": (("SET a 1 EX 100", "OK"), ("APPEND a 2", 2), ("TTL a", -1)),
    "a refused write has an effect": (("SET a 1", REFUSED), ("GET a", "1")),
    "a committed write has no effect": (("SET a 1", Error("LEVELNOTMET")), ("GET a", None)),
    "an unknown write happens twice": (("INCR a", UNKNOWN_OUTCOME), ("GET a", "2")),
    "an unknown write happens before it is sent": (("GET a", "1"), ("INCR a", UNKNOWN_OUTCOME)),
    "an unknown write overtakes its predecessor": (("INCR a", 2, "INCR a", UNKNOWN_OUTCOME),),
    "a pipeline out of order": (("INCR a", 2, "INCR a", 1),),
    "a pipeline out of order across keys": ([(*SET_A, *SET_B), ("MGET a b", [None, "1"])],),
    "a pipelined read overtakes a write": ((*SET_A, "GET a", None),),
    "half a transaction is seen": ([transaction(["OK", "OK"], "SET a 1", "SET b 1"), ("MGET a b", ["1", None])],),
    "half an unknown transaction": (transaction(UNKNOWN_OUTCOME, "SET a 1", "SET b 1"), ("MGET a b", ["1", None])),
    "too few replies of a transaction": (transaction(["OK"], "SET a 1", "SET b 1"),),
    "an error in place of a transaction's replies": (transaction(Error("ERR"), "SET a 1"),),
    "half a script is seen": (("MSET a 1 b 2", "OK"), [("EVAL swap 2 a b 0", ["1", "2"]), ("MGET a b", ["2", "2"])]),
    "a change does not abort": (WATCH_A, SET_A, COMMITS),
    "a change and its reversal do not abort": (WATCH_A, SET_A, ("DEL a", 1), COMMITS),
    "setting the same value does not abort": (SET_A, WATCH_A, SET_A, COMMITS),
    "an abort without a write": (SET_A, WATCH_A, SET_B, ABORTS),
    "an abort without WATCH": (ABORTS,),
    "an aborted transaction has an effect": (WATCH_A, SET_A, ABORTS, ("GET b", "2")),
    "KEYS misses a key": (SET_A, SET_B, ("KEYS [ab]", ["a"])),
    "KEYS misses a renamed string": (SET_A, [("RENAME a b", "OK"), ("KEYS [ab]", [])]),
    "KEYS lists a deleted key": (SET_A, ("DEL a", 1), ("KEYS [ab]", ["a"])),
    "KEYS lists a key twice": (SET_A, ("KEYS [ab]", ["a", "a"])),
    "KEYS lists a key that does not match": (SET_A, ("KEYS [bc]", ["a"])),
    "KEYS lists a key of nobody": (("KEYS [ab]", ["b"]),),
    "KEYS misses a key in a transaction that writes": (SET_A, transaction([[], "OK"], "KEYS [ab]", "SET c 1")),
    "SCAN misses a key": (SET_A, SET_B, (1, "SCAN 0 MATCH [ab]", ["7", []]), (1, "SCAN 7 MATCH [ab]", ["0", ["b"]])),
    "SCAN fails": (("SCAN 0 MATCH [ab]", Error("ERR")),),
    "an invalidation misses an acknowledged write": (SET_A, SET_B, (INVALIDATE, ["a"])),
    "an invalidation keeps what it has listed": (SET_A, (INVALIDATE, ["a"]), ("GET a", "1")),
}


@pytest.mark.parametrize("name", VALID)
def test_correct_history_is_valid(name):
    assert check(history(*VALID[name])).verdict is Verdict.VALID


@pytest.mark.parametrize("name", INVALID)
def test_wrong_history_is_invalid(name):
    assert check(history(*INVALID[name])).verdict is Verdict.INVALID


def test_finding_names_the_reply_that_no_order_explains():
    (finding,) = check(history(SET_A, ("GET a", "2"), ("GET a", "1"))).findings
    assert finding.problem.endswith("GET a -> '2'")


def test_search_that_gives_up_says_so(monkeypatch):
    monkeypatch.setattr(limits, "CHECK_REDIS_STATES_MAX", 100)
    pushes = [(f"RPUSH a {number}", UNKNOWN_OUTCOME) for number in range(8)]
    result = check(history(pushes, ("LLEN a", 9)))
    assert result.verdict is Verdict.UNKNOWN
    assert "gave up" in result.findings[0].problem
