"""Generates small single-key histories from a seed: responses of a correct register, some of them then corrupted.

About half are linearizable. With `versions`, they include revisions, versions and revision conditions.
"""

import random
from typing import Any

from kvjepsen.records import NEVER, Operation


def random_history(seed: int | random.Random, *, ops_max: int = 6, versions: bool = False) -> list[Operation]:
    """A random history of at most `ops_max` operations by up to three processes.

    Operations are ordered only by their indices `i` and `ended`.
    """
    rng = seed if isinstance(seed, random.Random) else random.Random(seed)
    operations = _intervals(rng, max(rng.randint(1, ops_max), rng.randint(1, ops_max)))
    register = _Register(rng, versions)
    effects = [op for op in operations if not (op.outcome == "info" and rng.random() < 0.5)]

    for op in operations:
        register.choose_request(op)
    for op in sorted(effects, key=lambda op: rng.uniform(op.i, min(op.ended, 3 * ops_max))):
        register.apply(op)

    for op in operations:
        if op.outcome == "info":
            op.shown = None
            op.revision = None
            op.version = None
            op.error = None

    for _ in range(rng.randint(0, 4)):
        _corrupt_result(rng, rng.choice(operations), versions)
    return operations


def _intervals(rng: random.Random, count: int) -> list[Operation]:
    waiting: dict[int, Operation | None] = dict.fromkeys(range(rng.randint(1, 3)))
    operations: list[Operation] = []
    i = 0
    while len(operations) < count or any(waiting.values()):
        process = rng.choice(list(waiting))
        op = waiting[process]
        if op is not None:
            if op.outcome == "ok":
                op.ended = i
                op.answered = i
            waiting[process] = None
        elif len(operations) < count:
            f = rng.choice(("read", "read", "write", "write", "cas", "delete"))
            op = Operation(i, None, len(operations), f, outcome="info" if rng.random() < 0.2 else "ok")
            operations.append(op)
            waiting[process] = op
        i += 1
    return operations


class _Register:
    def __init__(self, rng: random.Random, versions: bool) -> None:
        self._rng = rng
        self._versions = versions
        self._value: Any = None
        self._revision = 0
        self._version = 0
        self._store_revision = 0

    def choose_request(self, op: Operation) -> None:
        """Choose the operation's function and arguments."""
        rng = self._rng
        if op.f == "write":
            op.value = rng.randint(1, 3)
        elif op.f == "cas":
            op.value = [rng.randint(1, 3), rng.randint(1, 3)]
        if self._versions and op.f != "read" and rng.random() < 0.25:
            op.asked_revision = rng.randint(0, 4)

    def apply(self, op: Operation) -> None:
        """Apply the operation: this is its linearization point."""
        if self._rng.random() < 0.3:
            self._store_revision += 1  # another key was written
        if op.f == "read":
            op.shown = self._value
            self._record_result(op, present=self._value is not None)
            return

        error = self._refusal(op)
        if error is not None:
            op.outcome = "fail" if op.outcome == "ok" else "info"
            op.error = error
            return

        self._store_revision += 1
        self._value = op.value[1] if op.f == "cas" else op.value
        self._revision = self._store_revision
        self._version = 0 if self._value is None else self._version + 1
        self._record_result(op, present=True)

    def _refusal(self, op: Operation) -> str | None:
        expected_revision = op.asked_revision
        if expected_revision is not None and expected_revision != (0 if self._value is None else self._revision):
            return "precondition_failed"
        if op.f == "delete" and self._value is None:
            return "key_not_found"
        if op.f == "cas" and self._value != op.value[0]:
            # Under a condition, this error speaks of the condition.
            return "precondition_failed" if expected_revision is None else "unavailable"
        return None

    def _record_result(self, op: Operation, *, present: bool) -> None:
        if self._versions and present:
            op.revision = self._revision
            op.version = self._version


def _corrupt_result(rng: random.Random, op: Operation, versions: bool) -> None:
    corruption = rng.randint(0, 4 if versions else 2)
    if op.f == "read" and op.outcome == "ok" and corruption < 3:
        op.shown = rng.choice((None, 1, 2, 3))
        if op.shown is None or not versions:
            op.revision = None
            op.version = None
        elif op.revision is None:
            op.revision = rng.randint(1, 6)
            op.version = rng.choice((None, 1, 2))
    elif corruption == 1 and op.f != "read":
        op.outcome = "info"
        op.ended = NEVER
        op.error = None
        if rng.random() < 0.7:
            op.revision = None
            op.version = None
    elif corruption == 2 and op.f == "write" and op.outcome != "info":
        op.outcome = "fail"
        op.error = "unavailable"
        op.revision = None
        op.version = None
    elif corruption == 3 and op.revision is not None:
        op.revision = max(1, op.revision + rng.choice((-1, 1)))
    elif corruption == 4:
        op.version = None if op.version is None else max(0, op.version + rng.choice((-1, 0, 1)))
