"""Draws random requests, in the format of `kvjepsen.checking.replay.model`.

Rare combinations must be common. So the keys are few, and conditions come from records that were seen, fresh or stale.
*Busy* keys change all the time. *Quiet* keys are left alone until they expire, or are about to. *Abandoned* keys are
hardly ever written again, so a time to live that a restart or a snapshot has lost still shows at the end.
*Mixed* keys are next to a stream, or share its name.
"""

import itertools
import random
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from kvjepsen.checking.replay.model import CREATE_REVISION, FIELDS, LEASE, MOD_REVISION, VALUE, Request, Response, Row
from kvjepsen.workloads.model.values import padded

# Some are prefixes of others, or end in the lowest or the highest byte.
_BUSY_KEYS: Final = ("a", "a\0", "a/1", "a/2", "ab", "b", "b\xff", "b\xff\xff", "c")
_BUSY_PREFIXES: Final = ("a", "a/", "a/1", "b", "b\xff", "c")
_QUIET_KEYS: Final = tuple(f"t/{number}" for number in range(8))
_COUNTER_KEY: Final = "n"
_END: Final = "u"  # after all of these
_MIXED_PREFIX: Final = "v/"
_STREAM: Final = "v/stream"
_MIXED_KEYS: Final = ("v/a", _STREAM)
_ABANDONED_KEYS: Final = tuple(f"z/{number}" for number in range(200))  # few enough for one page of a range

_COMMON_VALUES: Final = ("", "same")  # a put of an equal value is a change too
_PATTERNS: Final = ("*1", "?", "/*", "*b*", "[ab]*")  # they mean the same to Redis and to fnmatch
_RECENT_REVISIONS: Final = 200
_RECENT_LEASES: Final = 4


class Sizes(NamedTuple):
    """The times to live and the sizes of values to draw from."""

    ttls_s: Sequence[float]
    value_bytes: Sequence[int]


class Expiry(NamedTuple):
    """When a quiet key or a lease is due, on the event loop's clock."""

    due_s: float
    key: str
    lease: int = 0


class Generator:
    """Draws the requests of all clients for the keys under `prefix`, and learns from what they see.

    Only with `has_level_16` does it draw what older nodes would take for a bad request.
    """

    def __init__(self, prefix: str, sizes: Sizes, rng: random.Random) -> None:
        self.prefix = prefix
        self.leases: deque[int] = deque(maxlen=_RECENT_LEASES)  # granted ones, which may have ended
        self.expiries: deque[Expiry] = deque(maxlen=len(_QUIET_KEYS))
        self.revision = 0  # the highest that was seen
        self.oldest_revision = 0  # where the history began, when a node last said so
        self.has_level_16 = False
        self.ttls_s: dict[str, float] = {}  # of the values that transactions put with a deadline

        self._has_stream = False
        self._sizes = sizes
        self._rng = rng
        self._numbers = itertools.count(1)
        self._busy_keys = [prefix + key for key in _BUSY_KEYS]
        self._quiet_keys = [prefix + key for key in _QUIET_KEYS]
        self._next_quiet_key = itertools.cycle(self._quiet_keys)
        self._next_abandoned_key = itertools.cycle([prefix + key for key in _ABANDONED_KEYS])
        self._rows: defaultdict[str, deque[Row]] = defaultdict(lambda: deque(maxlen=2))
        self._revisions: deque[int] = deque(maxlen=_RECENT_REVISIONS)

    # -- what the clients have seen

    def on_change(self, key: str, revision: int, row: Row | None) -> None:
        """A watch has delivered a change, which another may have delivered before."""
        if revision > (self._revisions[-1] if self._revisions else 0):
            self._revisions.append(revision)
        self.revision = max(self.revision, revision)

        rows = self._rows[key]
        if row is not None and (not rows or rows[-1][MOD_REVISION] < revision):
            rows.append(row)

    def on_response(self, request: Request, response: Response, sent_s: float) -> None:
        """`request`, which was sent at `sent_s`, has succeeded."""
        if request["call"] == "grant" and response["lease"] not in self.leases:
            self.leases.append(response["lease"])
        if request.get("creates_stream") and response["succeeded"]:
            self._has_stream = True

        if request["call"] in ("grant", "keepalive"):
            lease = response.get("lease") or request["lease"]
            self.expiries.append(Expiry(sent_s + response["ttl_s"], self._rng.choice(self._quiet_keys), lease))
        elif "ttl_s" in request and request["key"] in self._quiet_keys:
            self.expiries.append(Expiry(sent_s + request["ttl_s"], request["key"]))

    # -- requests

    def new(self, call: str, **members: Any) -> Request:
        """A request with the next number, and those of `members` that are set."""
        return {"n": next(self._numbers), "call": call, **_set_members(members)}

    def draw(self) -> Request:
        """Any request."""
        key = self.busy_key()
        kinds: dict[Callable[[], Request], int] = {
            lambda: self.draw_for_key(key): 38,
            lambda: self._transaction(key): 20,
            self._range: 12,
            self._delete_range: 3,
            self._increment: 4,
            self._expiring_put: 6,
            self._abandoned_put: 2,
            self._grant: 3,
            lambda: self._lease_call(self._lease(self._any_key())): 9,
            lambda: self._get(self._any_key()): 3,
            lambda: self._comparing_transaction(key): 7 * self.has_level_16,
            self._deadline_put: 3 * self.has_level_16,
            self._mixed_request: 5 * self.has_level_16,
        }
        (kind,) = self._rng.choices(list(kinds), list(kinds.values()))
        return kind()

    def draw_for_key(self, key: str) -> Request:
        """A put, delete or get of `key`."""
        (kind,) = self._rng.choices((self.put, self._delete, self._get), (6, 2, 3))
        return kind(key)

    def draw_contender(self, key: str, lease: int = 0) -> Request:
        """A request that competes with others for `key`, or with the expiry of that key or of `lease`."""
        chance = self._rng.random()
        if lease and chance < 0.3:
            return self.new("put", key=key, value=self._value(), lease=lease)
        if (lease := lease or self._row(key)[LEASE]) and chance < 0.5:
            return self._lease_call(lease)
        return self._transaction(key) if chance > 0.8 else self.draw_for_key(key)

    def draw_watch(self) -> Request:
        """A watch of some keys: from now on, or from a revision."""
        rng = self._rng
        span = rng.choice(({"key": self._any_key()}, {"prefix": self._busy_prefix()}, {"prefix": self.prefix}))
        start = rng.choice((None, self._past_revision(), self._past_revision(), self.revision + rng.randint(1, 20)))
        return _set_members({**span, "from": start, "previous": self._chance(0.5), "resumes": self._chance(0.3)})

    def put(self, key: str) -> Request:
        """A put with any condition, and with a time to live, a lease or neither."""
        lifetime = self._rng.choice(({}, {}, {"ttl_s": self._ttl_s()}, {"lease": self._lease(key)}))
        condition = self._rng.choice((None, None, "absent", "exists", self._mod_revision(key), self._mod_revision(key)))
        value = self._value(unique="ttl_s" in lifetime)
        return self.new("put", key=key, value=value, **lifetime, **{"if": condition})

    def deadline_step(self, key: str, ttl_s: float) -> Request:
        """The step of a transaction that puts `key` with a time to live."""
        value = self._value(unique=True)
        self.ttls_s[value] = ttl_s
        return {"op": "put", "key": key, "value": value, "ttl_seconds": ttl_s}

    def plain_transaction(self, *steps: Request, **members: Any) -> Request:
        """A transaction without ordinary comparisons."""
        return self.new("txn", compare=[], then=list(steps), **{"else": []}, **members)

    def _deadline_put(self) -> Request:
        key = next(self._next_quiet_key if self._chance(0.7) else self._next_abandoned_key)
        return self.plain_transaction(self.deadline_step(key, self._ttl_s()))

    def _mixed_request(self) -> Request:
        """A write of the mixed keys. The first creates the stream, and its comparison proves the feature level."""
        rng = self._rng
        stream = self.prefix + _STREAM
        if not self._has_stream:
            append = {"op": "append", "stream": stream, "fields": {"f": "v"}}
            return self.plain_transaction(append, unchanged={"since": self.revision}, creates_stream=True)

        key = self.prefix + rng.choice(_MIXED_KEYS)
        span = _set_members({"prefix": self.prefix + _MIXED_PREFIX, "strings_only": self._chance(0.5)})
        call, members = rng.choice(
            (("put", {"key": key, "value": self._value()}), ("delete", {"key": key}), ("delete_range", span))
        )
        if self._chance(0.5):
            return self.plain_transaction({"op": call, **members}, stream=stream)
        return self.new(call, **members, stream=stream, dry_run=call == "delete_range" and self._chance(0.2))

    def _lifetime(self) -> Request:
        return {"lease": self.leases[-1]} if self.leases and self._chance(0.5) else {"ttl_s": self._ttl_s()}

    def _abandoned_put(self) -> Request:
        value = f"v{next(self._numbers)}"
        return self.new("put", key=next(self._next_abandoned_key), value=value, **self._lifetime())

    def _expiring_put(self) -> Request:
        condition = self._rng.choice((None, None, "absent"))
        value = self._value(unique=True)
        return self.new("put", key=next(self._next_quiet_key), value=value, **self._lifetime(), **{"if": condition})

    def _delete(self, key: str) -> Request:
        return self.new("delete", key=key, **{"if": self._rng.choice((None, None, "exists", self._mod_revision(key)))})

    def _get(self, key: str) -> Request:
        options = self._rng.choice(
            (
                {},
                {},
                {"revision": self._past_revision()},
                {"revision": self._past_revision()},
                {"min_revision": self.revision or None},
                {"if_match": self._mod_revision(key)},
                {"if_none_match": self._mod_revision(key)},
            )
        )
        return self.new("get", key=key, raw=self._chance(0.3), **options)

    def _range(self) -> Request:
        span = {"prefix": self.prefix} if self._chance(0.3) else self._span()
        revision = self._past_revision() if self._chance(0.4) else None
        if self._chance(0.15):
            return self.new("range", **span, revision=revision, count_only=True)
        return self.new("range", **span, revision=revision, keys_only=self._chance(0.25), **self._page_options())

    def _delete_range(self) -> Request:
        return self.new("delete_range", **self._span(), dry_run=self._chance(0.2))

    def _increment(self) -> Request:
        """The compare-and-swap with which the Python client counts. The value ends in the number of the request."""
        key = self.prefix + _COUNTER_KEY
        row = self._row(key)
        count, _, _ = row[VALUE].partition(".")
        value = f"{int(count) + 1 if count.isdecimal() else 1}.{next(self._numbers)}"
        unchanged = self._rng.choice(([key, "mod_revision", "=", row[MOD_REVISION]], [key, "exists", "=", False]))
        branches = {
            "then": [{"op": "put", "key": key, "value": value, "keep_lease": True}],
            "else": [{"op": "get", "key": key}],
        }
        return self.new("txn", compare=[unchanged], **branches)

    def _grant(self) -> Request:
        return self.new("grant", ttl_s=self._ttl_s())

    def _lease_call(self, lease: int | None) -> Request:
        if not lease:
            return self._grant()
        (call,) = self._rng.choices(("keepalive", "lease", "revoke"), (4, 3, 2))
        if call == "keepalive" and self._chance(0.3):
            others = self._rng.sample(self.leases, min(len(self.leases), 2))
            return self.new(call, lease=lease, among=sorted({lease, *others}))
        return self.new(call, lease=lease)

    # -- transactions

    def _transaction(self, key: str) -> Request:
        """A transaction that often concerns `key`. Its puts name one lease at most, so that a refusal is clear."""
        lease = self._lease(key) if self._chance(0.4) else None
        lists = self._lists(key, lease, changed=[], is_nested=False)
        if self._chance(0.02):
            put = {"op": "put", "key": key, "value": self._value()}
            lists["then"] = [put, {"op": self._rng.choice(("get", "delete")), "key": key}]
            return self.new("txn", **lists, refusal="bad_request")
        return self.new("txn", **lists, lease=lease)

    def _comparing_transaction(self, key: str) -> Request:
        """A transaction with `unchanged`, mostly since a recent revision, so that it has a chance to hold."""
        rng = self._rng
        prefix = rng.choice((None, self.prefix, self._busy_prefix(), self.prefix + "t/"))
        unchanged = {
            "since": self._past_revision() if self._chance(0.3) else self.revision,
            "keys": [self._any_key() for _ in range(rng.randint(0, 3))],
            "prefix": prefix,
            "patterns": rng.sample(_PATTERNS, rng.randint(1, 2)) if prefix and self._chance(0.5) else None,
        }
        if self._chance(0.4):
            unchanged = self._comparison_of_one_change()
        lists = self._lists(key, lease=None, changed=[], is_nested=False)
        if self._chance(0.7):
            lists["compare"] = []
        return self.new("txn", **lists, unchanged=_set_members(unchanged))

    def _comparison_of_one_change(self) -> Request:
        """`unchanged` for a prefix whose last change must not count if it is excepted, or if it has created a lock."""
        candidates = [self._any_key() for _ in range(10)]
        key = next((key for key in candidates if self._row(key)[LEASE] in self.leases), candidates[0])
        since = max(self._row(key)[MOD_REVISION] - 1, 1)
        return {"since": since, "prefix": key, "except_keys": [key] if self._chance(0.3) else None}

    def _lists(self, key: str, lease: int | None, changed: list[tuple[str, str]], *, is_nested: bool) -> Request:
        """The comparisons and both branches. `changed` has the bounds of what earlier steps change, and grows."""
        rng = self._rng
        compare = [self._comparison(rng.choice((key, self._any_key()))) for _ in range(rng.choice((0, 1, 1, 1, 2, 3)))]
        lists: Request = {"compare": compare}

        before = list(changed)
        for branch in ("then", "else"):
            in_branch = list(before)
            steps = (self._step(key, lease, in_branch, may_nest=not is_nested) for _ in range(rng.randint(0, 5)))
            lists[branch] = [step for step in steps if step is not None]
            changed += in_branch[len(before) :]
        return lists

    def _step(self, key: str, lease: int | None, changed: list[tuple[str, str]], *, may_nest: bool) -> Request | None:
        """None if the step that was drawn touches what an earlier one changes, which the API refuses."""
        rng = self._rng
        (op,) = rng.choices(("put", "delete", "get", "range", "delete_range", "txn"), (8, 4, 3, 3, 2, 2 * may_nest))
        if op == "txn":
            return {"op": op, **self._lists(key, lease, changed, is_nested=True)}

        span = self._span() if "range" in op else {"key": key if self._chance(0.3) else self.busy_key()}
        start, end = _bounds(span)
        if any(start < other_end and other_start < end for other_start, other_end in changed):
            return None
        if op not in ("get", "range"):
            changed.append((start, end))

        options: Request = self._page_options() if op == "range" else {}
        if op == "put" and self.has_level_16 and self._chance(0.1):
            return self.deadline_step(span["key"], self._ttl_s())
        if op == "put":
            options = {"value": self._value(), **rng.choice(({}, {"keep_lease": True}, {"lease": lease}))}
        return _set_members({"op": op, **span, **options})

    def _comparison(self, key: str) -> list[Any]:
        rng = self._rng
        target = rng.choice((*FIELDS, "mod_revision", "exists"))
        if target == "exists":
            return [key, target, rng.choice(("=", "!=")), self._chance(0.5)]

        seen = self._row(key)[FIELDS.index(target)]
        if target == "value":
            operand = rng.choice((seen, seen, seen, *_COMMON_VALUES))
        else:
            operand = rng.choice((seen, seen, seen, seen + 1, max(seen - 1, 0), 0))
        return [key, target, rng.choice(("=", "=", "!=", "<", ">")), operand]

    # -- arguments

    def busy_key(self) -> str:
        """One of the keys that change all the time."""
        return self._rng.choice(self._busy_keys)

    def _any_key(self) -> str:
        return self._rng.choice(self._quiet_keys) if self._chance(0.4) else self.busy_key()

    def _busy_prefix(self) -> str:
        return self.prefix + self._rng.choice(_BUSY_PREFIXES)

    def _span(self) -> dict[str, str]:
        if self._chance(0.5):
            return {"prefix": self._busy_prefix()}
        start, end = sorted(self._rng.sample(self._busy_keys, 2))
        return {"start": start, "end": self.prefix + _END if self._chance(0.03) else end}

    def _page_options(self) -> Request:
        return {"limit": self._rng.choice((None, 1, 2, 3, 5)), "reverse": self._chance(0.4)}

    def _row(self, key: str) -> Row:
        """The last record of `key` that was seen, or at times the one before."""
        rows = self._rows[key]
        if not rows:
            return ["", 0, 0, 0, 0]
        return rows[0] if self._chance(0.2) else rows[-1]

    def _mod_revision(self, key: str) -> int:
        row = self._row(key)
        mistaken = self._rng.choice((row[CREATE_REVISION], self.revision))
        revision: int = row[MOD_REVISION] if self._chance(0.85) else mistaken
        return max(revision, 1)

    def _past_revision(self) -> int:
        """A revision at or next to a change, or to the start of the history. It may not have been reached."""
        rng = self._rng
        recent = list(self._revisions) or [self.revision]
        near = rng.choice((rng.choice(recent), rng.choice(recent[-10:]), self.oldest_revision or recent[0]))
        return max(near + rng.choice((-1, 0, 0, 1, 3)), 1)

    def _lease(self, key: str) -> int | None:
        """A granted lease, or at times the one that `key` or another key has, which may be its own."""
        if self._chance(0.3) and (lease := self._row(self._rng.choice((key, self._any_key())))[LEASE]):
            return int(lease)
        return self._rng.choice(self.leases) if self.leases else None

    def _ttl_s(self) -> float:
        return self._rng.choice(self._sizes.ttls_s)

    def _value(self, *, unique: bool = False) -> str:
        if not unique and self._chance(0.1):
            return self._rng.choice(_COMMON_VALUES)
        return padded(f"v{next(self._numbers)}", self._rng.choice(self._sizes.value_bytes))

    def _chance(self, chance: float) -> bool:
        return self._rng.random() < chance


def _set_members(members: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in members.items() if value is not None and value is not False}


def _bounds(span: dict[str, str]) -> tuple[str, str]:
    """The first key of a span, and text that sorts after its last."""
    if "key" in span:
        return span["key"], span["key"] + "\0"
    if "prefix" in span:
        return span["prefix"], span["prefix"] + "\u0100"
    return span["start"], span["end"]
