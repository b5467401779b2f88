"""Checks of one simulated run: the history against the committed log, and the writes at level ONE."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvstore import limits
from kvstore.model import commands
from kvstore.model.commands import KIND_CLOCK, OP_DELETE, OP_PUT, OP_PUT_TTL, Command
from kvstore.model.primitives import Stamp
from kvstore.model.results import APPLIED, DUPLICATE, GAP, SUPERSEDED, WRONG_EPOCH, OpResult, Receipt, Record
from kvstore.state.machine import Machine

# Rules for writes at level ONE. (A hint is such a write while it is pending at the node that accepted it.)
#
# 1. An acknowledged write is in the log exactly once, with its result, unless its node lost its disk. A node whose data
#    directory was restored from a copy may have given it another receipt, once it learned that its epoch is outdated.
# 2. It is either applied or superseded, and only a write that its node had not applied at the acknowledgement may
#    supersede it. If several nodes hold it under one idempotency key, the first copy in the log decides, so the node
#    that had applied least counts.
# 3. A read at level ONE returns a pending write of its own node (and process) if that write will win. It returns no
#    pending write that was acknowledged before the start of a write at level ALL that was acknowledged before the read
#    (if the node was a voter then). An absent key may be explained by a later pending delete sent to this node,
#    including a second copy of one that another node acknowledged and one that arrived during the read, unless its
#    idempotency key was already decided.
# 4. A read at level ALL reflects every write at level ONE that was acknowledged before the read began.
# 5. At the end, every receipt agrees with the log.
# 6. The stamp of a key's record never decreases, except across a deletion or a step of log time.


class _Fate:
    """The outcome of one hint according to the log.

    `winner` is the key's revision when the hint was superseded, 0 if it has none. `decided` is the index of the first
    copy under its idempotency key, from any node; from that index on, this copy has no effect.
    """

    __slots__ = ("decided", "index", "key", "result", "stamp", "value", "winner")

    def __init__(
        self, key: bytes, value: bytes | None, stamp: Stamp, result: OpResult, index: int, winner: int, decided: int
    ) -> None:
        self.key, self.value, self.stamp = key, value, stamp
        self.result, self.index, self.winner, self.decided = result, index, winner, decided


class Ones:
    """The acknowledged writes at level ONE, in order of acknowledgement. `attempts` holds all that were sent."""

    def __init__(self) -> None:
        self._acknowledged: list[Answered] = []
        self._by_receipt: dict[str, Answered] = {}
        self._fates: dict[str, _Fate] = {}
        self._reported: list[tuple[Answered, Receipt]] = []
        self._wrong: str | None = None
        self._shown_without: list[tuple[Answered, Answered, Stamp]] = []
        self._stamps: dict[bytes, Stamp] = {}
        self._stepped_at = 0  # the revision of the last step of log time
        self._decided: dict[bytes, int] = {}
        self.attempts: list[Answered] = []

    def __len__(self) -> int:
        return len(self._acknowledged)

    def __iter__(self) -> "Iterator[Answered]":
        return iter(self._acknowledged)

    def acknowledged(self, answered: "Answered") -> None:
        """Record a write that was acknowledged with a receipt."""
        assert answered.receipt is not None
        self._acknowledged.append(answered)
        self._by_receipt.setdefault(answered.receipt, answered)

    def record_receipt(self, answered: "Answered", receipt: Receipt) -> None:
        """Record the final state of a write's receipt."""
        self._reported.append((answered, receipt))

    def applied(self, command: Command, results: list[OpResult], index: int, machine: Machine) -> None:
        """Record a log entry and the results of applying it."""
        self._check_stamps(command, machine)
        origin = command.origin
        if origin is None:
            return
        for place, (op, result) in enumerate(zip(command.ops, results, strict=True)):
            if result.status in (DUPLICATE, GAP, WRONG_EPOCH):
                continue
            receipt = f"{origin.node}.{origin.epoch:x}.{origin.first_sequence + place}"
            if receipt in self._fates:
                self._wrong = f"the hint {receipt} was applied twice"
            winner = machine.inspect(op[1])[0] if result.status == SUPERSEDED else 0
            stamp = Stamp(op[-3], op[-2], origin.node, origin.first_sequence + place)
            decided = index if op[-1] is None else self._decided.setdefault(op[-1], index)
            value = op[2] if op[0] == OP_PUT else None
            self._fates[receipt] = _Fate(op[1], value, stamp, result, index, winner, decided)

    def _check_stamps(self, command: Command, machine: Machine) -> None:
        if command.kind == KIND_CLOCK:
            self._stamps.clear()
            self._stepped_at = machine.revision
        for op in command.ops:
            if op[0] > OP_DELETE:
                continue
            key, record = op[1], machine.get(op[1])
            before = self._stamps.pop(key, None)
            if record is not None and record.mod_revision > self._stepped_at:
                self._stamps[key] = record.stamp
                if before is not None and record.stamp < before:
                    self._wrong = f"{key!r} went back from stamp {before} to {record.stamp}"

    def shown_wrongly(
        self, read: "Answered", key: bytes, record: Record | None, expected: Record | None, machine: Machine
    ) -> str | None:
        """Check a read at level ONE that returned `record` where the log has `expected`; the violation, or None.

        Only a winning pending write of the read's own node may explain a difference (rule 3). `machine` is the state at
        the read's revision.
        """
        mine = [each for each in self._acknowledged if (each.node, each.key) == (read.node, key)]
        if record != expected:
            if record is not None and record.mod_revision:
                return "and it is no pending write"
            value = None if record is None else record.value
            if not any(_left_by(one) == value for one in self._all_of(read, key)):
                return "and nobody wrote that here"
            if record is not None and record.stamp < machine.stamp_of(key):
                return "and it would be superseded"
        for one in mine:
            shown = record is not None and one.kind == "put" and record.value == one.value and not record.mod_revision
            if shown and one.at_s < read.all_began_s:
                return f"which is older than a write at level all: {one}"
        earlier = [one for one in mine if one.start == read.start and one.at_s < read.began_s]
        same = bool(earlier) and (None if record is None else record.value) == _left_by(earlier[-1])
        if earlier and record == expected and not same:
            self._shown_without.append((read, earlier[-1], machine.stamp_of(key)))
        return None

    def _all_of(self, read: "Answered", key: bytes) -> "list[Answered]":
        """Every write at level ONE that was sent to the node of `read`, acknowledged or not."""
        return [each for each in self.attempts if each.key == key and read.node in dict(each.sent)]

    def _hidden(self) -> str | None:
        """Report a read that missed a newer pending write, acknowledged earlier by the same node and process."""
        for read, one, shown_stamp in self._shown_without:
            fate = self._fates.get(one.receipt or "")
            if fate is None or fate.decided <= read.applied_index or fate.stamp <= shown_stamp:
                continue
            if not (read.shown[one.key] is None and self._deleted_since(read, one)):
                return f"a read at level one without a write of its own node: {read} / {one}"
        return None

    def _deleted_since(self, read: "Answered", one: "Answered") -> bool:
        """Whether a delete newer than `one` may have been pending at the node of `read`.

        A delete does not count if any copy of it was already decided in the state that the read saw.
        """
        for each in self._all_of(read, one.key):
            if each is one or each.kind != "delete":
                continue
            fate = self._fates.get(each.receipt or "")
            decided = fate is not None and fate.decided <= read.applied_index
            sent = any(node == read.node and one.began_s <= at_s <= read.at_s for node, at_s in each.sent)
            if sent and not decided:
                return True
        return False

    def problem(
        self,
        written: dict[int, tuple[bytes, bytes | None]],
        answers: "list[Answered]",
        lost: "Callable[[Answered], bool]",
        renaming: bool = False,
    ) -> str | None:
        """The first violation of the rules above, or None.

        Acknowledged writes must be in the log, superseded only by unseen writes, visible to later reads at level ALL,
        and consistent with their receipts. `lost` selects writes that may have been lost with a disk. `renaming`: a
        disk was restored from a copy, so any node may have given its writes other receipts.
        """
        if self._wrong is not None:
            return self._wrong
        if renaming:
            self._find_renamed()

        def is_removed(one: "Answered") -> bool:
            # Deletes carry no unique value, so a renamed one cannot be matched to its original.
            return lost(one) or (renaming and one.kind == "delete" and one.receipt not in self._fates)

        for one in self._acknowledged:
            if is_removed(one):
                continue
            wrong = self._fate_of(one, written, renaming)
            if wrong is not None:
                return f"{wrong}: {one}"
        for read in answers:
            if read.level == "all" and read.kind == "get" and read.outcome == "ok":
                for one in self._acknowledged[: read.ones]:
                    fate = self._fates.get(one.receipt or "")
                    if not is_removed(one) and (fate is None or fate.index > read.applied_index):
                        return f"a read at level all without an earlier write at level one: {read} / {one}"
        return self._hidden() or self._receipts_wrong()

    def _find_renamed(self) -> None:
        """Match acknowledged puts, by value, to log entries whose receipts no client received."""
        unreported = {
            (receipt.partition(".")[0], fate.key, fate.value): fate
            for receipt, fate in self._fates.items()
            if receipt not in self._by_receipt and fate.value is not None
        }
        for one in self._acknowledged:
            fate = unreported.get((one.node, one.key, one.value)) if one.kind == "put" else None
            if fate is not None:
                self._fates.setdefault(one.receipt or "", fate)

    def _fate_of(self, one: "Answered", written: dict[int, tuple[bytes, bytes | None]], renaming: bool) -> str | None:
        fate = self._fates.get(one.receipt or "")
        if fate is None:
            return "an acknowledged write at level one was lost"
        value = _left_by(one)
        if (fate.key, fate.value) != (one.key, value):
            return "a receipt names another write"
        if fate.result.status == APPLIED and written.get(fate.result.revision) != (one.key, value):
            return "a write at level one is not where its result says"
        # After a disk was restored, a node may have applied revisions of the lost log.
        if fate.result.status == SUPERSEDED and 0 < fate.winner <= one.seen and not renaming:
            return f"superseded by revision {fate.winner}, which its node had applied"
        return None

    def _receipts_wrong(self) -> str | None:
        for one, receipt in self._reported:
            fate = self._fates.get(one.receipt or "")
            state = {APPLIED: "committed", SUPERSEDED: "superseded"}.get(fate.result.status if fate else -1)
            revision = fate.result.revision if fate is not None and state == "committed" else None
            if state is not None and (receipt.state, receipt.revision) != (state, revision):
                return f"the receipt says {receipt}, the log {state} at {revision}: {one}"
        return None


def _left_by(one: "Answered") -> bytes | None:
    """The key's value after the write; None for a delete."""
    return one.value if one.kind == "put" else None


# The history of one simulated run, checked against the committed log.
#
# The log orders all writes, so no search is needed: it is replayed on a fresh state machine, and every response is
# compared with the replay.
#
# - An acknowledged write is in the log at the revision that it returned, and nowhere else.
# - A rejected write is not in the log; one with an unknown outcome is there at most once.
# - Revisions agree with real time: a write has a higher one than anything acknowledged or read before it began.
# - A QUORUM read returns a state at least as new as anything acknowledged or read before it began (linearizable).
# - A ONE read returns a state that the store really had, overlaid with its node's pending writes (see `Ones`). That
#   state never regresses on one node, and includes every write acknowledged at level ALL before the read began.
# - A read with a staleness bound includes every write acknowledged more than that bound before it.
# - An acknowledged write at level ONE is applied once, or superseded by a write that its node had not seen.
#
# When a disk is restored from an older copy, the cluster may lose committed entries. There are then two logs: responses
# up to that moment are checked against the former log, and later requests against the current one, both strictly. The
# exceptions are requests in flight at that moment, and nodes that still hold the former log without knowing that it is
# lost (`astray`), which may serve it at level ONE only.

REGULAR: Final = b"\x00"
# How much faster or slower a simulated clock may run.
CLOCK_RATE: Final = 1e-3


Entry = tuple[bytes, int, int]
Written = dict[int, tuple[bytes, bytes | None]]


class Broken(AssertionError):
    """A guarantee to clients was violated."""


class Forgotten(NamedTuple):
    """At `until_s`, the data directory of `node` was restored to its state at `since_s`."""

    node: str
    since_s: float
    until_s: float


class Answered:
    """One operation of the history.

    - `floor`, `floor_all`: the highest revision observed, or acknowledged at level ALL, at its invocation.
    - `shown`: the result of a read, key -> record or None.
    - `ones`: the number of writes at level ONE acknowledged before its invocation.
    - `all_began_s`: the latest invocation time of a write at level ALL acknowledged before its invocation.
    - `seen`: the revision that the queried node had applied, the lowest if several were queried.
    - `receipt`: the receipt of a write at level ONE.
    - `sent`: the node and time of each attempt.
    - `former`: it was sent before the cluster lost the end of its log.
    - `astray`: it was served locally (level ONE) by a node that did not yet know that it holds lost entries.
    """

    __slots__ = (
        "all_began_s",
        "applied_index",
        "astray",
        "at_s",
        "began_s",
        "floor",
        "floor_all",
        "former",
        "key",
        "kind",
        "level",
        "node",
        "ones",
        "outcome",
        "receipt",
        "revision",
        "seen",
        "sent",
        "shown",
        "start",
        "value",
    )

    def __init__(
        self, kind: str, key: bytes, value: bytes, node: str, level: str, began_s: float, floor: int, floor_all: int
    ) -> None:
        self.kind, self.key, self.value, self.node, self.level = kind, key, value, node, level
        self.began_s, self.floor, self.floor_all = began_s, floor, floor_all
        self.at_s = began_s
        self.outcome = "unknown"  # ok, not_applied, unknown
        self.revision = 0
        self.shown: dict[bytes, Record | None] = {}
        self.ones = self.start = self.applied_index = 0
        self.seen = limits.REVISION_MAX
        self.all_began_s = float("-inf")
        self.receipt: str | None = None
        self.sent: list[tuple[str, float]] = []
        self.former = self.astray = False

    def __str__(self) -> str:
        return (
            f"{self.kind} {self.key.decode()} at {self.node}, level {self.level}, from {self.began_s:.6f} s to "
            f"{self.at_s:.6f} s: {self.outcome}, revision {self.revision}, floor {self.floor}"
        )


class History:
    """The operations of a run. `floor` is the highest revision that any client has observed."""

    def __init__(self) -> None:
        self.answers: list[Answered] = []
        self.floor = 0
        self.floor_all = 0
        self.ones = Ones()
        self._all_began_s = float("-inf")
        self._floors: list[tuple[float, int]] = [(float("-inf"), 0)]
        self._shown_by: dict[tuple[str, int], int] = {}
        self.astray: Collection[str] = ()
        self._former: list[Answered] = []

    def begin(self, kind: str, key: bytes, value: bytes, node: str, level: str, now_s: float) -> Answered:
        """Record the invocation of an operation."""
        answered = Answered(kind, key, value, node, level, now_s, self.floor, self.floor_all)
        answered.ones, answered.all_began_s = len(self.ones), self._all_began_s
        self.answers.append(answered)
        if level == "one" and kind in ("put", "delete"):
            self.ones.attempts.append(answered)
        return answered

    def lost(self, committed: Sequence[Entry], start: int) -> None:
        """Check and archive the history: the log `committed` was just lost from index `start` on. Raises Broken."""
        ended = [answered for answered in self.answers if answered.outcome == "ok" and not answered.astray]
        _, written = self._replay(committed, ended)
        _check_writes(ended, written)
        common = self._replay(committed[: start - 2], [])[0]
        attempts, self.ones = self.ones.attempts, Ones()
        self.ones.attempts = attempts  # they may still be pending, and shown
        self._former += self.answers
        for answered in self.answers:
            answered.former = True
        self.answers = []
        self.floor, self.floor_all, self._all_began_s = common.revision, 0, float("-inf")
        self._floors, self._shown_by = [(float("-inf"), 0)], {}

    def written(self, answered: Answered, revision: int, now_s: float) -> None:
        """A write was acknowledged. Raises Broken."""
        answered.outcome, answered.revision, answered.at_s = "ok", revision, now_s
        if answered.former:
            return
        if revision <= answered.floor:
            raise Broken(f"a write took a revision that was known before it began: {answered}")
        self._learn(revision, now_s)
        if answered.level == "all":
            self.floor_all = max(self.floor_all, revision)
            self._all_began_s = max(self._all_began_s, answered.began_s)

    def pending(self, answered: Answered, receipt: str, now_s: float) -> None:
        """A write at level ONE was acknowledged."""
        answered.outcome, answered.receipt, answered.at_s = "ok", receipt, now_s
        if not answered.former:
            self.ones.acknowledged(answered)

    def _learn(self, revision: int, now_s: float) -> None:
        """Record that a client has observed `revision`."""
        if revision > self.floor:
            self.floor = revision
            self._floors.append((now_s, revision))

    def floor_at(self, at_s: float) -> int:
        """The highest revision that any client had observed at `at_s`."""
        return self._floors[bisect_right(self._floors, (at_s, 1 << 62)) - 1][1]

    def read(
        self,
        answered: Answered,
        shown: dict[bytes, Record | None],
        revision: int,
        applied_index: int,
        start: int,
        now_s: float,
        staleness_s: float | None = None,
    ) -> None:
        """Record and check a read; `start` is the incarnation of the node that served it. Raises Broken."""
        answered.outcome, answered.revision, answered.at_s, answered.shown = "ok", revision, now_s, shown
        answered.applied_index, answered.start = applied_index, start
        answered.astray = answered.level == "one" and answered.node in self.astray
        if answered.former or answered.astray:
            return
        if staleness_s is not None and revision < self.floor_at(answered.began_s - staleness_s * (1 + CLOCK_RATE)):
            raise Broken(f"a read that is staler than {staleness_s} s: {answered}")
        if answered.level != "one":
            if revision < answered.floor:
                raise Broken(f"a stale read: {answered}")
            self._learn(revision, now_s)
        elif revision < answered.floor_all:
            raise Broken(f"a read at one node that hides a write acknowledged at level all: {answered}")
        before = self._shown_by.get((answered.node, start), 0)
        if answered.level == "one" and revision < before:
            raise Broken(f"this node had shown revision {before} before: {answered}")
        self._shown_by[answered.node, start] = max(before, revision)

    def refused(self, answered: Answered, outcome: str, now_s: float) -> None:
        """Record a failed operation; `outcome` is not_applied or unknown."""
        answered.outcome, answered.at_s = outcome, now_s

    def record_receipt(self, answered: Answered, receipt: Receipt) -> None:
        """Record the final state of the receipt of a write at level ONE."""
        self.ones.record_receipt(answered, receipt)

    def check(
        self, committed: Sequence[Entry], lost_disks: Collection[str], forgotten: Collection[Forgotten] = ()
    ) -> Machine:
        """Check every response against the log, and return the final state. Raises Broken.

        Writes that only one node acknowledged may be missing if that node is in `lost_disks`, or if they fall in one of
        its `forgotten` intervals.
        """

        def is_removed(one: Answered) -> bool:
            return one.node in lost_disks or any(
                one.node == each.node and each.since_s <= one.at_s <= each.until_s for each in forgotten
            )

        ended = [each for each in self.answers if each.outcome == "ok" and not each.astray]
        machine, written = self._replay(committed, ended)
        _check_writes(self.answers, written)
        broken = self.ones.problem(written, self.answers, is_removed, renaming=bool(forgotten))
        if broken is not None:
            raise Broken(broken)
        return machine

    def _replay(self, committed: Sequence[Entry], ended: list[Answered]) -> tuple[Machine, Written]:
        """Replay `committed` and check the reads in `ended`. Returns the final state and the writes by revision."""
        reads: dict[int, list[Answered]] = {}
        for answered in ended:
            if answered.kind in ("get", "range"):
                reads.setdefault(answered.revision, []).append(answered)
        machine = Machine()
        written: Written = {}
        wrong = self._compare(machine, _keys_shown(reads.pop(0, [])))
        for command, index, term in committed:
            if command[:1] != REGULAR:
                machine.skip(index, term)
                continue
            decoded = commands.decode(command[1:])
            before = machine.revision
            results = machine.apply(index, term, decoded)
            self.ones.applied(decoded, results, index, machine)
            for op, result in zip(decoded.ops, results, strict=True):
                writes = op[0] in (OP_PUT, OP_DELETE, OP_PUT_TTL)
                if result.status == APPLIED and writes and before < result.revision <= machine.revision:
                    written.setdefault(result.revision, (op[1], None if op[0] == OP_DELETE else op[2]))
            if machine.revision > before:
                _raise_first(wrong)
                wrong = self._compare(machine, _keys_shown(reads.pop(machine.revision, [])))
            elif decoded.kind == KIND_CLOCK:
                # A step back keeps the revision, and may let a pending write win (rule C4 of the steps of log time).
                wrong = self._compare(machine, [(answered, key) for answered, key, _ in wrong])
        _raise_first(wrong)
        for unexplained in reads.values():
            raise Broken(f"a read of a state that the store never had: {unexplained[0]}")
        return machine, written

    def _compare(self, machine: Machine, shown: list[tuple[Answered, bytes]]) -> list[tuple[Answered, bytes, str]]:
        """Those of `shown` that contradict `machine`, each with the reason."""
        wrong = []
        for answered, key in shown:
            record = answered.shown[key]
            expected: Any = machine.get(key)
            if answered.level == "one":
                why = self.ones.shown_wrongly(answered, key, record, expected, machine)
            else:
                why = None if record == expected else "the log says something else"
            if why is not None:
                wrong.append((answered, key, f"a read showed {record}, the log says {expected}; {why}: {answered}"))
        return wrong

    def counts(self) -> dict[str, int]:
        """The number of operations by kind and by outcome."""
        counts: Counter[str] = Counter()
        for answered in (*self._former, *self.answers):
            counts["reads" if answered.kind in ("get", "range") else "writes"] += 1
            counts[answered.outcome] += 1
            if answered.outcome == "ok" and answered.kind in ("put", "delete"):
                counts["acknowledged"] += 1
        return dict(counts)


def _keys_shown(reads: list[Answered]) -> list[tuple[Answered, bytes]]:
    return [(answered, key) for answered in reads for key in answered.shown]


def _raise_first(wrong: list[tuple[Answered, bytes, str]]) -> None:
    if wrong:
        raise Broken(wrong[0][2])


def _check_writes(answers: list[Answered], written: Written) -> None:
    """Check that the log holds every acknowledged write, no rejected write, and no write twice."""
    times: Counter[bytes] = Counter(value for _, value in written.values() if value is not None)
    for answered in answers:
        if answered.kind not in ("put", "delete"):
            continue
        value = answered.value if answered.kind == "put" else None
        if (
            answered.outcome == "ok"
            and answered.level != "one"
            and written.get(answered.revision) != (answered.key, value)
        ):
            raise Broken(f"an acknowledged write was lost: {answered}")
        if value is not None:
            if answered.outcome == "not_applied" and times[value]:
                raise Broken(f"a write that was refused took effect: {answered}")
            if times[value] > 1:
                raise Broken(f"a write took effect {times[value]} times: {answered}")
