"""For each mutant of the simulator, a short plan that provokes its bug, and what the run must then report."""

from typing import NamedTuple

from kvjepsen.simulator.planning.plan import DELETE, FOLLOWER, LEADER, SOURCE, AimedFault, Schedule, Shape
from kvstore.model.features import LEVEL
from tests.support.harness.plans import FIVE, THREE, fault, get, lead, plan, put, request


class Case(NamedTuple):
    """`problem` is a regular expression."""

    problem: str
    plan: Schedule


def _load(until_s):
    """Enough bytes for several snapshots a second."""
    return fault(1.0, until_s, "bulk-writes", "n1", amount=2_000)


_BLACKOUT = fault(1.5, 1.6, "blackout", *THREE)
_N3_CUT_OFF = fault(1.2, 2.5, "isolate", "n3")
_READS_AT_N2 = [get(1.2, "n2"), *[get(0.01, "n2")] * 4]
_SLOW_COMMITS = fault(1.0, 7.0, "slow-sync", "n1", "n2", amount=30)

_RAFT = {
    # Several appends are in flight, so an acknowledgement makes the leader repeat entries that the follower has.
    "truncate-without-conflict": Case(
        "without a conflict|commit safety|is committed",
        plan(*(put(1.2 + number / 2_000, "n1") for number in range(200)), tight=True),
    ),
    "no-fsync": Case("CorruptData|durability|monotony", plan(put(1.2, "n1"), _BLACKOUT)),
    "counted-before-fsync": Case(
        "commit safety",
        plan(_N3_CUT_OFF, fault(1.2, 2.5, "slow-sync", "n1", amount=80), [put(1.3, "n1"), *[put(0.1, "n1")] * 3]),
    ),
    "in-place-rewrite": Case(
        "CorruptData|durability|monotony",
        plan(
            _load(until_s=5.0),
            aimed=(AimedFault(1.0, 5.0, "snapshot_taken", "power", SOURCE, 0.05, delay_s=0.01),) * 20,
        ),
    ),
    "vote-forgotten": Case("restarted in term 0|would lose its term", plan(_BLACKOUT)),
    # Only n1 answers the candidate promptly.
    "counted-votes": Case(
        "with the votes of only", plan(fault(1.2, 2.0, "slow-sync", *FIVE[2:], amount=80), lead(1.5, "n2"), nodes=FIVE)
    ),
    "cleared-log": Case(
        "durability|monotony", plan(_load(until_s=1.5), put(1.8, "n1"), put(1.9, "n1"), fault(2.0, 2.1, "kill", *THREE))
    ),
    "late-snapshot": Case("monotony", plan(_load(until_s=3.5), fault(1.0, 2.5, "kill", "n3"), tight=True)),
    # Only n1 and n3 have the put. n3 forgets it, and forms a majority with n2 before n1 returns.
    "losses-unnoticed": Case(
        "acknowledges entry|log matching",
        plan(
            fault(1.2, 2.1, "kill", "n2"),
            fault(1.2, 2.0, "old-copy", "n3"),
            put(1.5, "n1"),
            put(1.7, "n1"),
            fault(1.9, 5.0, "kill", "n1"),
        ),
    ),
    "hold-ignored": Case("the held level has risen", plan(fault(0.0, 2.0, "hold", "n3", amount=LEVEL - 1))),
}

_READS = {
    "read-in-any-term": Case("R11", plan(_READS_AT_N2)),
    "read-of-any-directory": Case("R11", plan(_READS_AT_N2)),
    "read-confirmed-by-two": Case("R11", plan(_READS_AT_N2, nodes=FIVE)),
    "read-confirmed-by-earlier-round": Case("R11", plan(*(get(1.2 + number / 2_000, "n1") for number in range(200)))),
    # The leader's slow disk delays the promotion of n3.
    "read-confirmed-by-learner": Case(
        "R11",
        plan(
            fault(1.0, 2.0, "add", "n3"),
            fault(1.0, 4.0, "slow-sync", "n1", amount=80),
            *(get(1.0 + number / 50, "n3") for number in range(150)),
            shape=Shape(joiners=1),
        ),
    ),
    "quorum-read-here": Case("got the read index", plan(_N3_CUT_OFF, [put(1.21, "n1"), get(0.001, "n3")])),
}

_LEVELS = {
    # A power loss may spare unsynced data, so there are several.
    "one-before-fsync": Case(
        "write at level one was lost",
        plan(
            _N3_CUT_OFF,
            *(put(1.3 + number / 10, "n3", "one", key=f"key{number}") for number in range(10)),
            *(fault(1.32 + number / 10, 1.33 + number / 10, "power", "n3") for number in range(10)),
        ),
    ),
    "never-superseded": Case(
        "undone the later write", plan(fault(1.2, 4.0, "isolate", "n3"), put(1.3, "n3", "one"), put(3.8, "n1"))
    ),
    "no-overlay": Case(
        "without a write of its own node", plan(_N3_CUT_OFF, [put(1.3, "n3", "one"), get(0.001, "n3", "one")])
    ),
    "expiry-supersedes": Case(
        "superseded by",
        plan(put(1.1, "n1", ttl_s=1.0), fault(1.2, 3.5, "isolate", "n3"), put(1.3, "n3", "one")),
    ),
    "other-deletes-supersede": Case(
        "superseded by",
        plan(
            _N3_CUT_OFF,
            put(1.3, "n3", "one"),
            *([put(2.0, "n1", key=key), request(DELETE, 0.0, "n1", key=key)] for key in ("k2", "k3", "k4")),
            knobs={"tombstones_max": 1},
        ),
    ),
    "renewal-supersedes": Case("a write at level one has", plan(redis=("one",))),
    # The connection breaks while the handoff waits for the disks, so n3 sends it again.
    "intents-applied-twice": Case(
        "not linearizable",
        plan(
            fault(1.2, 2.0, "slow-sync", "n1", "n2", amount=200),
            put(1.3, "n3", "one"),
            fault(1.35, 1.36, "reset", "n1", "n3"),
        ),
    ),
    # The leader that receives the handoff has just lost its majority.
    "pruned-when-sent": Case(
        "has released its hint", plan(fault(1.2, 3.0, "halves", *FIVE, amount=2), put(1.21, "n2", "one"), nodes=FIVE)
    ),
    "no-drain": Case(
        "without an earlier write at level one",
        plan(fault(1.2, 2.0, "slow-sync", "n1", "n2", amount=80), [put(1.3, "n3", "one"), get(0.001, "n2", "all")]),
    ),
    "clock-not-merged": Case(
        "superseded by no write",
        plan(
            fault(1.0, 2.0, "clock-jump", "n3", amount=-500),
            [put(1.3, "n1"), get(0.001, "n3"), put(0.001, "n3", "one")],
        ),
    ),
    "all-at-a-majority": Case("level all", plan(fault(1.2, 2.0, "slow-sync", "n3", amount=200), put(1.3, "n1", "all"))),
    **dict.fromkeys(
        ("stamps-ignored", "quorum-overtakes", "other-keys-overtake"),
        Case("out of order", plan(_SLOW_COMMITS, order=True)),
    ),
    "unmarked-delete": Case("out of order", plan(fault(1.2, 5.0, "isolate", "n3"), order=True)),
}

_REPETITIONS = {
    # The first put opens the session. The second times out while the disks sync it, and is sent again.
    "sessions-without-answers": Case(
        "not linearizable",
        plan(
            [put(1.1, "n1"), put(0.3, "n1", timeout_s=0.1)],
            fault(1.3, 1.5, "slow-sync", *THREE, amount=150),
            sessions=1,
        ),
    ),
    "keys-without-answers": Case("for a repetition of|an idempotency key is", plan(put(1.2, "n1", repeat_at="n2"))),
    "events-appended-twice": Case("another id|twice", plan(events=True)),
    "given-and-forgotten": Case("never given|forgotten", plan(events=True)),
}

_NEW_LEADERS = [lead(2.0 + number, THREE[(number + 1) % 3]) for number in range(10)]
_EXPIRY = {
    "early-deadlines": Case("expired early", plan(expiry=True)),
    "early-hint-deadlines": Case("expired early", plan(expiry=True)),
    "hints-without-clock": Case("expired early", plan(expiry=True)),
    "downtime-for-all-keys": Case("expired early", plan(fault(1.8, 4.0, "blackout", *THREE), expiry=True)),
    "downtime-uncounted": Case("expired late", plan(fault(4.0, 14.0, "blackout", *THREE), expiry=True)),
    "downtime-by-leader-alone": Case(
        "expired early",
        plan(
            fault(2.5, 3.0, "blackout", *THREE),
            fault(2.7, 9.0, "clock-jump", "n1", amount=60_000),
            fault(3.05, 9.0, "isolate", "n3"),
            lead(4.0, "n1"),
            expiry=True,
        ),
    ),
    "clock-from-zero": Case("expired (early|late)", plan(*_NEW_LEADERS, expiry=True)),
    "outage-forgotten": Case("expired late", plan(fault(5.0, 10.0, "outage", *THREE), expiry=True)),
    "keepalives-unlogged": Case("expired early", plan(*_NEW_LEADERS, expiry=True)),
    "checkpoints-ignored": Case("expired late", plan(*_NEW_LEADERS[:6], expiry=True)),
}

_HEALTH = {
    "ready-on-contact": Case("ready without serving", plan(fault(1.2, 10.0, "disk-stays-full", FOLLOWER))),
    # The gray fault is there for its checks of readiness.
    "never-ready-again": Case(
        "not ready without cause",
        plan(fault(1.2, 7.0, "isolate", "n3"), fault(7.0, 16.0, "cannot-dial", FOLLOWER)),
    ),
    "no-step-down": Case(
        "a healthy majority does not serve",
        plan(fault(1.2, 10.0, "hung-disk", LEADER), fault(1.2, 10.0, "cut-link", LEADER, FOLLOWER)),
    ),
}

_REDIS = {
    "stale-listing": Case(
        "no order of the Redis commands", plan(fault(1.0, 6.0, "slow", amount=30), redis=("linearizable",))
    ),
    "closed-consumer-waits": Case("an element went to a client that had left", plan(redis=("departures",))),
    "pop-unacknowledged": Case("a job left that no worker received", plan(redis=("jobs",))),
    "requeued-without-deadline": Case("a queue lost its time to live", plan(redis=("jobs",))),
}

CASES = _RAFT | _READS | _LEVELS | _REPETITIONS | _EXPIRY | _HEALTH | _REDIS
