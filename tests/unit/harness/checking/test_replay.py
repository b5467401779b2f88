"""The replay against the model: a right history is valid, and each wrong one gets its kind of finding."""

import io
import itertools

import pytest

from kvjepsen.checking import replay
from kvjepsen.checking.replay.unchanged import Retention
from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import Recorder
from tests.support.harness.recorded import parse_history

GONE = {"error": "lease_not_found"}
ABSENT = {"error": "key_not_found"}


def row(value, revision, lease=0, *, created=None, version=1):
    return [value, created or revision, revision, version, lease]


def shown(record):
    return {"etag": record[2], "version": record[3], "record": record}


class Story:
    """Records one request after the other. It begins without keys at revision 10, and one watch sees every change."""

    def __init__(self):
        self.now_s = 0.0
        self._sink = io.BytesIO()
        self._recorder = Recorder(self._sink, self._clock_ns)
        self._numbers = itertools.count()
        self.revisions = []
        self.list_keys(10)

    def _clock_ns(self):
        self.now_s += 0.001
        return round(self.now_s * 1e9)

    def send(self, call, response=None, at=None, outcome=None, level="quorum", **request):
        request = {"n": next(self._numbers), "call": call, **request}
        outcome = outcome or ("fail" if "error" in response else "ok")
        f = "read" if call in ("get", "range") else "request"
        invocation = self._recorder.invoke(next(self._numbers), f, key="model/requests", value=request, level=level)
        getattr(self._recorder, outcome)(invocation, value=response, revision=at, error=(response or {}).get("error"))

    def list_keys(self, at, **rows):
        records = {"count": len(rows), "more": False, "records": sorted(rows.items())}
        self.send("range", records, at, prefix="", everything=True)

    def change(self, revision, **rows):
        self.revisions.append([revision, self._clock_ns(), [[key, revision, new] for key, new in rows.items()]])

    def put(self, key, value, at, lease=0, **request):
        named = {"lease": lease} if lease and "ttl_s" not in request else {}
        self.send("put", {"version": 1}, at, key=key, value=value, **named, **request)
        self.change(at, **{key: row(value, at, lease)})

    def grant(self, lease, ttl_s=1.0):
        self.send("grant", {"lease": lease, "ttl_s": ttl_s}, ttl_s=ttl_s)

    def watch(self, after, until, revisions, **request):
        invocation = self._recorder.invoke(next(self._numbers), "watch", key="model/watches", value=request)
        self._recorder.ok(invocation, value={"after": after, "until": until, "revisions": revisions})

    def check(self, until=99, **options):
        self.watch(10, until, self.revisions, prefix="", everything=True, **{"from": 11})
        self.send("get", ABSENT, 99, key="none")
        return replay.check(parse_history(self._sink), **options)

    def kinds(self, **options):
        return {finding.kind for finding in self.check(**options).findings}


@pytest.fixture
def story():
    """Its key `a` is "1" since revision 11."""
    story = Story()
    story.put("a", "1", 11)
    return story


def test_right_history_is_valid_and_counted(story):
    story.send("get", shown(row("1", 11)), 14, key="a")
    story.send("delete", {"version": 0}, 15, key="a")
    story.change(15, a=None)
    story.send("get", shown(row("1", 11)), 15, key="a", revision=14)
    story.send("get", shown(row("1", 11)), 12, key="a", level="one")

    result = story.check()
    assert (result.verdict, result.changes, result.events, result.responses, result.unjudged) == (
        Verdict.VALID,
        2,
        2,
        7,
        0,
    )


@pytest.mark.parametrize("field", range(5))
def test_every_field_of_a_record_is_compared(story, field):
    record = row("1", 11)
    record[field] = "2" if field == 0 else 7
    story.send("get", shown(row("1", 11)) | {"record": record}, 11, key="a")
    assert story.kinds() == {"wrong response"}


def test_read_before_an_acknowledged_write_is_stale(story):
    story.send("get", ABSENT, 10, key="a")
    assert story.kinds() == {"stale"}


def test_read_at_one_must_reach_its_min_revision(story):
    story.send("get", ABSENT, 10, key="a", level="one", min_revision=11)
    assert story.kinds() == {"stale"}


def test_write_must_not_take_a_revision_that_was_known(story):
    story.send("get", ABSENT, 12, key="none")
    story.put("b", "2", 12)
    assert story.kinds() == {"stale"}


@pytest.mark.parametrize(("revision", "kinds"), [(20, set()), (21, {"wrong response"})])
def test_read_of_a_revision_that_was_not_reached_is_wrong(story, revision, kinds):
    story.send("get", shown(row("1", 11)), revision, key="a", revision=revision)
    story.send("get", ABSENT, 20, key="none")
    assert story.kinds() == kinds


@pytest.mark.parametrize(("mod_revision", "kinds"), [(11, set()), (0, {"wrong response"}), (12, {"wrong response"})])
def test_unmet_condition_needs_a_state_of_its_own_time(story, mod_revision, kinds):
    unmet = {"error": "precondition_failed", "mod_revision": mod_revision}
    story.send("put", unmet, key="a", value="2", **{"if": 5})
    story.send("get", ABSENT, 11, key="none")
    story.send("put", {"version": 2}, 12, key="a", value="3")
    story.change(12, a=row("3", 12, created=11, version=2))
    assert story.kinds() == kinds


def test_acknowledged_write_without_a_change_is_wrong(story):
    story.send("put", {"version": 1}, 12, key="b", value="2")
    assert story.kinds() == {"wrong response"}


def test_write_that_was_committed_at_all_must_appear(story):
    story.send("put", outcome="ok", key="b", value="2", level="all")
    assert story.kinds() == {"wrong response"}


def test_transaction_must_make_all_its_changes(story):
    steps = [{"op": "put", "key": "b", "value": "2"}, {"op": "delete", "key": "a"}]
    story.send("txn", outcome="info", compare=[], then=steps, **{"else": []})
    story.change(12, b=row("2", 12))
    assert story.kinds() == {"wrong effect"}


@pytest.mark.parametrize(("outcome", "kinds"), [("info", set()), ("fail", {"refused"})])
def test_unanswered_write_may_take_effect_unless_it_was_refused(story, outcome, kinds):
    story.send("put", outcome=outcome, key="b", value="2")
    story.change(12, b=row("2", 12))
    assert story.kinds() == kinds


@pytest.mark.parametrize("first", [{"outcome": "info"}, {"response": {"version": 2}, "at": 13}])
def test_put_takes_effect_once(story, first):
    story.send("put", key="b", value="2", **first)
    story.change(12, b=row("2", 12))
    story.change(13, b=row("2", 13, created=12, version=2))
    assert story.kinds() == {"applied twice"}


@pytest.mark.parametrize(("deletes", "kinds"), [(0, {"unexplained"}), (1, {"applied twice"}), (2, set())])
def test_each_deletion_needs_an_unanswered_delete_of_its_own(story, deletes, kinds):
    for _ in range(deletes):
        story.send("delete", outcome="info", key="a")
    story.change(12, a=None)
    story.put("a", "2", 13)
    story.change(14, a=None)
    assert story.kinds() == kinds


def test_unanswered_deletes_are_matched_in_any_order_that_works(story):
    story.send("delete_range", outcome="info", prefix="")
    story.send("delete", outcome="info", key="a")
    story.change(12, a=None)
    story.put("b", "2", 13)
    story.change(14, b=None)
    assert story.kinds() == set()


def test_unanswered_delete_cannot_explain_an_earlier_revision(story):
    story.change(12, a=None)
    story.send("delete", outcome="info", key="a")
    assert story.kinds() == {"unexplained"}


def test_repetition_gets_the_first_response(story):
    story.send("delete", {"version": 0}, 12, key="a", n=1_000)
    story.change(12, a=None)
    story.send("delete", ABSENT, key="a", n=1_000)
    assert story.kinds() == {"repetition"}


def test_request_that_must_be_refused_is_refused(story):
    story.send("put", ABSENT, key="a", value="2", refusal="idempotency_conflict")
    assert story.kinds() == {"wrong response"}


# -- watches


@pytest.mark.parametrize(
    ("revisions", "kinds"),
    [
        ([[11, 10**9, [["a", 11, row("1", 11), None]]]], set()),
        ([], {"watch skips"}),
        ([[11, 10**9, [["a", 11, row("1", 11), None]]]] * 2, {"watch repeats"}),
        ([[11, 10**9, [["a", 11, row("1", 11), None]] * 2]], {"wrong event"}),
        ([[11, 10**9, [["a", 11, row("1", 11), row("0", 9)]]]], {"wrong event"}),
        ([[11, 10**9, [["a", 11, row("1", 11), None]]], [12, 10**9, [["b", 12, row("2", 12), None]]]], {"wrong event"}),
    ],
)
def test_watch_delivers_exactly_the_changes_of_its_keys(story, revisions, kinds):
    story.put("b", "2", 12)
    story.watch(10, 12, revisions, key="a", previous=True, **{"from": 11})
    assert story.kinds() == kinds


def test_watch_from_now_on_begins_after_what_is_known(story):
    story.watch(10, 10, [], key="a")
    assert story.kinds() == {"stale"}


def test_gap_is_counted_and_judging_resumes_at_a_listing(story):
    story.send("put", {"version": 1}, 20, key="b", value="2")
    story.list_keys(30, b=row("2", 20))
    story.watch(30, 99, [], prefix="", everything=True, **{"from": 31})
    story.send("get", ABSENT, 31, key="b")

    result = story.check(until=15)
    assert (result.gaps, result.unjudged) == (1, 1)
    assert [finding.kind for finding in result.findings] == ["wrong response"]


def test_verdict_is_unknown_if_most_responses_are_in_a_gap(story):
    for revision in range(20, 25):
        story.send("get", ABSENT, revision, key="a")
    assert story.check(until=15).verdict is Verdict.UNKNOWN


# -- leases


@pytest.mark.parametrize("lifetime", [{}, {"ttl_s": 1.0}])
@pytest.mark.parametrize(("idle_s", "kinds"), [(0.9, {"expired early"}), (1.0, set())])
def test_keys_last_for_the_time_to_live_after_the_last_keepalive(story, lifetime, idle_s, kinds):
    if not lifetime:
        story.grant(7)
    story.put("b", "2", 12, lease=7, **lifetime)
    story.now_s += 0.5
    story.send("keepalive", {"ttl_s": 1.0}, lease=7)
    story.now_s += idle_s
    story.change(13, b=None)
    assert story.kinds() == kinds


@pytest.mark.parametrize(("from_ns", "kinds"), [(0, set()), (10**9, {"expired early"})])
def test_wrong_clocks_excuse_an_early_expiry_from_their_time_on(story, from_ns, kinds):
    story.put("b", "2", 12, lease=7, ttl_s=1.0)
    story.change(13, b=None)
    assert story.kinds(early_from_ns=from_ns) == kinds


@pytest.mark.parametrize(("is_revoked", "kinds"), [(False, {"expired early"}), (True, set())])
def test_lease_without_keys_is_gone_early_only_after_a_revoke(story, is_revoked, kinds):
    story.grant(7)
    if is_revoked:
        story.send("revoke", outcome="info", lease=7)
    story.send("keepalive", GONE, lease=7)
    assert story.kinds() == kinds


def test_lease_ends_with_all_its_keys(story):
    story.grant(7)
    story.put("b", "2", 12, lease=7)
    story.put("c", "3", 13, lease=7)
    story.now_s += 2
    story.change(14, b=None)
    story.send("keepalive", GONE, lease=7)
    assert story.kinds() == {"unexplained", "wrong response"}


@pytest.mark.parametrize(("deleted", "kinds"), [(1, set()), (0, {"wrong response"})])
def test_revoke_counts_its_keys(story, deleted, kinds):
    story.grant(7)
    story.put("b", "2", 12, lease=7)
    story.send("revoke", {"deleted": deleted}, lease=7)
    story.change(13, b=None)
    assert story.kinds() == kinds


@pytest.mark.parametrize(("call", "response"), [("keepalive", {"ttl_s": 1.0}), ("revoke", {"deleted": 0})])
def test_revoked_lease_stays_gone(story, call, response):
    story.grant(7)
    story.send("revoke", {"deleted": 0}, lease=7)
    story.send(call, response, lease=7)
    assert story.kinds() == {"lease returned"}


def test_lease_that_ends_during_a_read_is_not_shown_without_its_keys(story):
    story.grant(7)
    story.put("b", "2", 12, lease=7)
    story.send("lease", {"keys": [], "ttl_s": 1.0, "remaining_s": 0.0}, lease=7)
    story.now_s += 2
    story.change(13, b=None)
    assert story.kinds() == {"wrong response"}


def test_own_lease_ends_with_its_last_key(story):
    story.put("b", "2", 12, lease=7, ttl_s=1.0)
    story.send("delete", {"version": 0}, 13, key="b")
    story.change(13, b=None)
    story.send("keepalive", {"ttl_s": 1.0}, lease=7)
    assert story.kinds() == {"wrong response"}


def test_put_with_a_time_to_live_gets_a_new_lease(story):
    story.grant(7)
    story.put("b", "2", 12, lease=7, ttl_s=1.0)
    assert story.kinds() == {"lease reused"}


@pytest.mark.parametrize(
    ("ttl_s", "remaining_s", "kinds"),
    [(1.0, 1.0, set()), (1.0, 0.5, {"expired early"}), (2.0, 1.0, {"wrong response"})],
)
def test_lease_reports_its_times(story, ttl_s, remaining_s, kinds):
    story.grant(7)
    story.send("lease", {"keys": [], "ttl_s": ttl_s, "remaining_s": remaining_s}, lease=7)
    assert story.kinds() == kinds


def test_short_lease_must_end(story):
    story.send("lease", {"keys": [], "ttl_s": 1.0, "remaining_s": 0.0}, lease=7, refusal="lease_not_found")
    assert story.kinds() == {"never expired"}


def test_revoked_lease_takes_no_key(story):
    story.grant(7)
    story.send("revoke", {"deleted": 0}, lease=7)
    story.put("b", "2", 12, lease=7)
    assert story.kinds() == {"lease returned"}


@pytest.mark.parametrize(("has_delete", "kinds"), [(True, set()), (False, {"wrong response"})])
def test_overdue_lease_may_be_alive_if_a_request_can_have_deleted_its_key(story, has_delete, kinds):
    story.grant(7)
    story.put("b", "2", 12, lease=7)
    story.now_s += 2
    if has_delete:
        story.send("delete", outcome="info", key="b")
    story.change(13, b=None)
    story.send("lease", {"keys": [], "ttl_s": 1.0, "remaining_s": 0.0}, lease=7)
    assert story.kinds() == kinds


def test_lease_from_a_gap_may_end_at_any_time(story):
    story.list_keys(30, b=row("2", 20, lease=7))
    story.watch(30, 99, [[31, 10**7, [["b", 31, None]]]], prefix="", everything=True, **{"from": 31})
    assert story.kinds(until=15) == set()


def transact(story, at, *steps, succeeded=True, **request):
    response = {"succeeded": succeeded, "results": [{"version": version} for version, _ in steps]}
    story.send("txn", response, at, compare=[], then=[step for _, step in steps], **{"else": []}, **request)


@pytest.mark.parametrize(
    ("waited_s", "overwrite", "kinds"),
    [
        (1.0, None, set()),
        (0.5, None, {"unexplained"}),
        (1.0, {"keep_lease": True}, set()),
        (1.0, {}, {"unexplained"}),
    ],
)
def test_key_with_a_deadline_ends_only_after_it(story, waited_s, overwrite, kinds):
    transact(story, 12, (1, {"op": "put", "key": "b", "value": "2", "ttl_seconds": 1.0}))
    story.change(12, b=row("2", 12))
    if overwrite is not None:
        transact(story, 13, (2, {"op": "put", "key": "b", "value": "3", **overwrite}))
        story.change(13, b=row("3", 13, created=12, version=2))

    story.now_s += waited_s
    story.change(14, b=None)
    assert story.kinds() == kinds


@pytest.mark.parametrize(
    ("unchanged", "allowed"),
    [
        ({"since": 11, "keys": ["a"], "prefix": "a"}, [True]),
        ({"since": 10, "keys": ["a"]}, [False]),
        ({"since": 10, "prefix": "a"}, [False]),
        ({"since": 10, "prefix": "", "patterns": ["b*"]}, [True]),
        ({"since": 13}, [False]),
        ({"since": 11, "keys": ["lock"]}, [False]),
        ({"since": 11, "prefix": ""}, [True, False]),  # the history that shows the lock may be gone
    ],
)
@pytest.mark.parametrize("succeeded", [True, False])
def test_unchanged_is_judged_by_the_changes_since(story, unchanged, allowed, succeeded):
    story.grant(7, ttl_s=90.0)
    story.put("lock", "2", 12, lease=7)

    transact(story, 12, succeeded=succeeded, unchanged=unchanged)

    assert story.kinds() == (set() if succeeded in allowed else {"wrong response"})


@pytest.mark.parametrize(("compacted", "findings"), [(11, {"wrong response"}), (12, set())])
def test_a_lock_must_not_fail_unchanged_while_the_history_shows_it(story, compacted, findings):
    story.grant(7, ttl_s=90.0)
    story.put("lock", "2", 12, lease=7)

    transact(story, 12, succeeded=False, unchanged={"since": 11, "prefix": ""})

    assert story.kinds(retention=Retention(compacted)) == findings
