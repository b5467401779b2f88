"""Replays the timeline against the model: each revision needs a cause, and each response a state that gives it.

The kinds of finding, besides those of `watches` and `leases`:

    wrong response   no state that existed while the request was open gives this response and these changes
    stale            a request acted on a revision older than one that was known before it began
    applied twice    one request has caused two revisions
    refused          a request that ended as `not_applied` has caused a revision
    wrong effect     a request has changed the keys, but not as the model does
    unexplained      nothing can have caused a revision, such as a key that was deleted before its deadline
    expired early    the keys of a lease were deleted before its time to live had passed
    never expired    a short lease outlived the run
    repetition       a named write got two different responses
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from kvjepsen.checking.replay import model, unchanged
from kvjepsen.checking.replay.calls import Call, RealTime, collect_calls
from kvjepsen.checking.replay.deadlines import Deadlines
from kvjepsen.checking.replay.leases import Leases
from kvjepsen.checking.replay.model import LEASE, LEASE_GONE, VALUE, Prediction
from kvjepsen.checking.replay.timeline import Timeline
from kvjepsen.checking.replay.unchanged import Retention
from kvjepsen.checking.replay.watches import check_watch
from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import NEVER, History

GUARANTEE: Final = "every response and every watch event is exactly that of a model of the store"

_LEASE_MEMBERS: Final = ("lease", "ttl_s", "remaining_s")  # of a response; `leases` judges them
_NO_OWN_LEASE: Final = -1
_USUAL_RETENTION: Final = Retention()


@dataclass(frozen=True, slots=True, kw_only=True)
class Replay(Result):
    """What was judged: responses, revisions, watch events, and the revisions in which leases ended with their keys.

    `gaps` counts the stretches of revisions that no watch has seen, and `unjudged` the responses that depend on them.
    """

    responses: int
    changes: int
    events: int
    ended_leases: int
    gaps: int
    unjudged: int


def check(history: History, early_from_ns: int = NEVER, retention: Retention = _USUAL_RETENTION) -> Replay:
    """Check every response and every watch. The verdict is UNKNOWN if most responses could not be judged.

    From `early_from_ns` on, wrong wall clocks may end leases early.
    A comparison `unchanged` may fail if it needs more than the `retention` of the store.
    """
    findings = Findings()
    watches = [op for op in history.operations if op.f == "watch" and op.outcome == "ok"]
    calls = collect_calls((op for op in history.operations if op.f != "watch"), findings)
    deliveries = [(at_ns, revision) for watch in watches for revision, at_ns, _ in watch.shown["revisions"]]

    timeline = Timeline(calls, watches)
    real_time = RealTime(calls, deliveries)
    leases = Leases(calls, timeline, early_from_ns, findings)
    events = sum(check_watch(watch, timeline, real_time, findings) for watch in watches)

    deadlines = Deadlines(calls, timeline, early_from_ns)
    replayer = _Replayer(calls, timeline, real_time, leases, deadlines, findings, retention)
    replayer.explain_revisions()
    answered = [call for call in calls if call.response is not None or call.is_committed]
    judged = sum(replayer.judge(call) for call in answered)
    leases.check()

    unjudged = len(answered) - judged
    return Replay(
        verdict=findings.verdict(len(timeline.changes) if judged > unjudged else 0),
        broken=len(findings),
        findings=first_findings(findings),
        responses=judged,
        changes=len(timeline.changes),
        events=events,
        ended_leases=replayer.ended_leases,
        gaps=timeline.gaps,
        unjudged=unjudged,
    )


class _Replayer:
    def __init__(
        self,
        calls: Sequence[Call],
        timeline: Timeline,
        real_time: RealTime,
        leases: Leases,
        deadlines: Deadlines,
        findings: Findings,
        retention: Retention,
    ) -> None:
        self._timeline = timeline
        self._real_time = real_time
        self._leases = leases
        self._deadlines = deadlines
        self._retention = retention
        self._findings = findings
        self.ended_leases = 0

        self._by_revision: defaultdict[int, list[Call]] = defaultdict(list)
        self._by_value: defaultdict[str, list[Call]] = defaultdict(list)
        self._unanswered_deletes: list[Call] = []
        for call in calls:
            if not model.is_read(call.request):
                self._index_write(call)

        self._caused: dict[Call, int] = {}  # the revision that each call has made
        self._suspects: dict[int, list[Call]] = {}  # the unanswered calls that can have made a revision

    def _index_write(self, call: Call) -> None:
        for put in model.puts(call.request):
            self._by_value[put["value"]].append(call)
        if call.revision is not None:
            self._by_revision[call.revision].append(call)
        elif _is_unanswered(call) and call.request["call"] in ("delete", "delete_range", "txn"):
            self._unanswered_deletes.append(call)

    # -- each revision needs a cause

    def explain_revisions(self) -> None:
        """Find the cause of each revision: an acknowledged call, expiries, or an unanswered call."""
        for revision in self._timeline.changes:
            if call := next((call for call in self._by_revision[revision] if self._makes(call, revision)), None):
                self._caused[call] = revision
                continue

            suspects = self._find_suspects(revision)
            self._suspects[revision] = suspects
            reached_ns = self._real_time.reached_ns(revision)
            due_keys = self._deadlines.due_keys(revision, reached_ns)
            if due_keys == self._timeline.changes[revision].keys():
                continue

            leases = self._leases_ended_by(revision, due_keys)
            if leases and all(self._leases.may_end_by(lease, reached_ns) for lease in leases):
                self.ended_leases += 1
                for lease in () if suspects else leases:
                    self._leases[lease].ended_at = min(self._leases[lease].ended_at, revision)
            elif not self._assign(revision, set()):
                self._report_unexplained(revision, leases)

    def _predict(self, call: Call, revision: int) -> Prediction:
        """What `call` does in the state at `revision`, which is known."""
        following = self._timeline.changes.get(revision + 1, {})
        row = following.get(call.request.get("key", ""))
        own_lease = (row[LEASE] if row else 0) or _NO_OWN_LEASE
        state = self._timeline.state_at(revision)
        predictions = [
            model.execute(call.request, state, revision + 1, own_lease, is_unchanged=is_unchanged)
            for is_unchanged in self._unchanged_outcomes(call, revision)
        ]
        # If two are allowed, take the one that fits what has happened.
        prediction = max(
            predictions, key=lambda each: (_has_response(call, each), each.changes == following, not each.changes)
        )

        if prediction.needs_lease and self._leases[call.request["lease"]].ended_at <= revision:
            return Prediction({}, LEASE_GONE)
        return prediction

    def _unchanged_outcomes(self, call: Call, revision: int) -> tuple[bool, ...]:
        if "unchanged" not in call.request:
            return (True,)
        comparison = call.request["unchanged"]
        return unchanged.outcomes(comparison, revision, self._timeline, self._leases, self._retention)

    def _makes(self, call: Call, revision: int) -> bool:
        """Whether `call` gives the changes of `revision`, and the response that it got, if any."""
        prediction = self._predict(call, revision - 1)
        return prediction.changes == self._timeline.changes[revision] and _has_response(call, prediction)

    def _find_suspects(self, revision: int) -> list[Call]:
        values = self._values_of(revision)
        calls = filter(_is_unanswered, self._by_value[values[0]]) if values else self._unanswered_deletes
        floor = self._real_time.floor
        ceiling = self._real_time.ceiling
        in_time = (call for call in calls if floor(call.began_ns) < revision <= ceiling(call.ended_ns))
        return [call for call in in_time if self._makes(call, revision)]

    def _values_of(self, revision: int) -> list[str]:
        """The values that `revision` writes. Those that the fewest calls have come first."""
        values = [row[VALUE] for row in self._timeline.changes[revision].values() if row is not None]
        return sorted(values, key=lambda value: len(self._by_value[value]))

    def _assign(self, revision: int, tried: set[Call]) -> bool:
        """Give `revision` a suspect of its own, if need be by giving an earlier one another: a bipartite matching."""
        for call in self._suspects[revision]:
            if call not in tried:
                tried.add(call)
                if call not in self._caused or self._assign(self._caused[call], tried):
                    self._caused[call] = revision
                    return True
        return False

    def _leases_ended_by(self, revision: int, due_keys: set[str]) -> set[int]:
        """The leases whose end gives exactly the changes of `revision`, together with `due_keys`, if there are such."""
        changes = self._timeline.changes[revision]
        before = self._timeline.state_at(revision - 1)
        leases = {before[key][LEASE] for key in changes if key in before} - {0}
        attached = [key for lease in leases for key in model.attached_keys(lease, before)]
        return leases if changes == dict.fromkeys((*attached, *due_keys)) else set()

    def _report_unexplained(self, revision: int, leases: set[int]) -> None:
        changes = f"revision {revision}, {self._timeline.changes[revision]}"
        values = self._values_of(revision)
        writers = self._by_value[values[0]] if values else []
        claimants = self._by_revision[revision]
        call = next(iter(writers if len(set(writers)) == 1 else self._suspects[revision] or claimants), None)

        if call is not None and (call in self._caused or call.revision not in (None, revision)):
            problem = f"one request has made {changes}, and revision {self._caused.get(call, call.revision)}"
            self._findings.add("applied twice", problem, call.op)
        elif call is not None and (call.is_refused or "error" in (call.response or {})):
            self._findings.add("refused", f"a request that got {call.op.error} has made {changes}", call.op)
        elif leases:
            origins = (origin.op for lease in leases if (origin := self._leases[lease].origin))
            self._findings.add("expired early", f"{changes}, came before the time to live had passed", *origins)
        elif call is not None:
            problem = f"a request has made {changes}; the model gives {self._predict(call, revision - 1)[:2]}"
            self._findings.add("wrong effect", problem, call.op)
        else:
            self._findings.add("unexplained", f"no request and no lease can have made {changes}")

    # -- each response needs a state

    def judge(self, call: Call) -> bool:
        """Check the response of `call`. Returns False if the states that it may have seen are not known."""
        request = call.request
        if "refusal" in request:
            self._judge_refusal(call)
            return True
        if request["call"] == "grant" and "error" not in (call.response or {}):
            return True  # `leases` has judged it

        floor = self._real_time.floor(call.began_ns) if call.is_linearizable else request.get("min_revision", 0)
        ceiling = self._real_time.ceiling(call.ended_ns)
        revision = request.get("revision", call.revision)
        if revision is None:
            return self._judge_between(call, floor, ceiling)

        is_write = call in self._caused
        if revision < floor + is_write:
            self._findings.add("stale", f"a request got revision {revision}, but {floor} was known before", call.op)
        elif "revision" in request and revision > ceiling:
            self._findings.add("wrong response", f"a read shows revision {revision}, which is in the future", call.op)
        elif is_write:
            self._note_lease(call, self._predict(call, revision - 1))
        elif self._timeline.knows(revision if model.is_read(request) else revision - 1, revision):
            self._judge_between(call, revision, revision)
        else:
            return False
        return True

    def _judge_refusal(self, call: Call) -> None:
        expected = {"error": call.request["refusal"]}
        if call.response not in (None, expected):
            kind = "never expired" if expected == LEASE_GONE else "wrong response"
            self._findings.add(kind, f"a request got {call.response} in place of {expected}", call.op)

    def _judge_between(self, call: Call, first: int, last: int) -> bool:
        """Look for a state from revision `first` to `last` in which `call` got its response."""
        if not self._timeline.knows(first, last):
            return False

        # A call can change the keys only just before a revision that has changes. Until then the state is the same.
        before_changes = [revision - 1 for revision in self._timeline.changed_between(first + 1, last)]
        for revision in (*before_changes, last):
            prediction = self._predict(call, revision)
            if self._finds_lease_gone(call, prediction, revision):
                self._note_lease(call, Prediction({}, LEASE_GONE))
                return True
            # A response with a revision is that of a call which has changed nothing, or it would be in `_caused`.
            made = self._timeline.changes.get(revision + 1) if revision < last else None
            if prediction.changes in ({}, made) and _has_response(call, prediction):
                self._note_lease(call, prediction)
                return True

        response = "committed" if call.response is None else call.response
        when = f"revision {first}" if first == last else f"revisions {first} to {last}"
        problem = f"a request got {response} at {when}; the model gives {self._predict(call, last)[:2]}"
        self._findings.add("wrong response", problem, call.op)
        return True

    def _finds_lease_gone(self, call: Call, prediction: Prediction, revision: int) -> bool:
        """Whether the response can be that the lease of `call` had ended, with all its keys, by `revision`."""
        if not prediction.needs_lease or call.response not in (None, LEASE_GONE):
            return False
        return not model.attached_keys(call.request["lease"], self._timeline.state_at(revision))

    def _note_lease(self, call: Call, prediction: Prediction) -> None:
        if call.response == LEASE_GONE:
            self._leases[call.request["lease"]].missed.append(call)
        elif prediction.needs_lease and call.response is not None:
            self._leases[call.request["lease"]].found.append(call)


def _is_unanswered(call: Call) -> bool:
    """Whether `call` may have changed keys, and no response says how."""
    return call.response is None and not call.is_refused


def _has_response(call: Call, prediction: Prediction) -> bool:
    if call.response is None:
        return True
    return prediction.response == {name: value for name, value in call.response.items() if name not in _LEASE_MEMBERS}
