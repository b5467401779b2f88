"""Checks that the replies of one Redis database are linearizable against the model. Pure.

Each command, script and transaction takes effect at one moment between its request and its reply, and those of one
connection in their order, also when they are pipelined. Further:

- A command that was refused has no effect. One without a reply, or with UNKNOWNOUTCOME, takes effect at any time after
  its request, or never. One with LEVELNOTMET has taken effect.
- KEYS, and a complete iteration with SCAN, are not atomic, not even in a transaction or script. They list every key
  that exists all the time, and none that is absent all the time. So each counts as one EXISTS for every name.
  KEYS on its own also lists all strings that exist at one moment.
- EXEC fails if a watched key has changed or was SET, and succeeds if none was written. After another write that changed
  nothing it may do either.

A pop outside a transaction or script is checked like any other command. Clients that are exposed to faults must not
send it, because kvstore may put its element back (docs/reference/redis.md).
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from kvjepsen import limits
from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.models import ILLEGAL, State
from kvjepsen.checking.redis.model import READ_ONLY, Command, Database, Entry, Error, Reply, normalize
from kvjepsen.checking.redis.scripts import INVALIDATIONS, execute
from kvjepsen.checking.search import SearchSpace, linearize
from kvjepsen.checking.verdict import Finding, Result, Verdict
from kvjepsen.records import NEVER

UNKNOWN_OUTCOME: Final = Error("UNKNOWNOUTCOME")
"""Also stands for a reply that never arrived."""
_LEVEL_NOT_MET: Final = Error("LEVELNOTMET")
# The errors with which a correct server may refuse a valid command. Any other error must be the model's reply.
_REFUSALS: Final = tuple(
    map(
        Error,
        (
            "NOQUORUM", "NOLEADER", "MEMBERSUNREACHABLE", "DISCARDED", "TIMEOUT", "CONTENDED", "OVERLOADED",
            "STORAGEFULL", "UPGRADEINCOMPLETE", "EXECABORT", "READONLY",
        ),
    )
)  # fmt: skip
_ANY: Final = object()
"""In place of a reply that is not compared with the model's."""
_NO_STRING: Final = object()
"""In place of a reply of TYPE that may be anything but "string"."""
_SHOWN_CHARACTERS_MAX: Final = 300


class Exchange(NamedTuple):
    """A command and its reply. `sent` and `answered` are readings of one counter that all clients share."""

    connection: int
    command: Command
    reply: Reply
    sent: int
    answered: int


def check(history: Sequence[Exchange]) -> Result:
    """Check a history that begins with an empty database, and has the commands of each connection in their order.

    The verdict is UNKNOWN, with a finding that says why, if the search gives up.
    """
    calls = _Calls(history).calls
    # The strict search comes first. The lenient one lets a write that changed nothing abort an EXEC, and that excuse
    # should count only where it is needed.
    outcome = linearize(_Space(calls, strict=True), _State(), states_max=limits.CHECK_REDIS_STATES_MAX)
    if outcome.verdict is not Verdict.VALID:
        outcome = linearize(_Space(calls, strict=False), _State(), states_max=limits.CHECK_REDIS_STATES_MAX)
        Excuse.UNCHANGED_KEY.covers(outcome.verdict is Verdict.VALID)

    if outcome.verdict is Verdict.VALID:
        return Result(verdict=Verdict.VALID)
    if outcome.verdict is Verdict.UNKNOWN:
        problem = f"the search for an order of {len(calls)} Redis commands gave up: {outcome.reason}"
        return Result(verdict=Verdict.UNKNOWN, findings=(Finding("undecided", problem, ()),))
    stuck = next(call.source for call in calls if call.ended == outcome.reached)
    problem = f"no order of the Redis commands explains {describe(stuck)}"
    return Result(verdict=Verdict.INVALID, broken=1, findings=(Finding("not-linearizable", problem, (stuck.sent,)),))


def describe(exchange: Exchange) -> str:
    """An exchange in one line."""
    command = " ".join(exchange.command)[:_SHOWN_CHARACTERS_MAX]
    reply = repr(exchange.reply)[:_SHOWN_CHARACTERS_MAX]
    return f"[{exchange.sent}, {exchange.answered}] connection {exchange.connection}: {command} -> {reply}"


class _Call(NamedTuple):
    """Commands that take effect atomically, with a reply for each; `replies` is None for an EXEC that failed.

    `watch` identifies the WATCH that this call is, or that it ends, by the time when that WATCH was sent.
    """

    source: Exchange
    invoked: int
    ended: int
    commands: Sequence[Command]
    replies: Sequence[Reply] | None
    watch: int | None = None

    @property
    def is_read_only(self) -> bool:
        return self.watch is None and all(command[0] in READ_ONLY for command in self.commands)


class _Watch(NamedTuple):
    """A watched key, and what has happened to it since."""

    watch: int
    key: str
    written: bool = False
    changed: bool = False


class _State(NamedTuple):
    entries: frozenset[tuple[str, Entry]] = frozenset()
    watches: frozenset[_Watch] = frozenset()


def _step(state: _State, call: _Call, *, strict: bool) -> State:
    """The state after `call`, or ILLEGAL. If `strict`, only a change of a watched key may abort EXEC."""
    watches = state.watches
    if call.watch is not None:
        if call.source.command[0] == "WATCH":
            return _State(state.entries, watches | {_Watch(call.watch, key) for key in call.source.command[1:]})

        # An EXEC: it ends its WATCH, whether it fails or succeeds.
        own = {watched for watched in watches if watched.watch == call.watch}
        watches -= own
        if call.replies is None:
            may_abort = any(watched.changed if strict else watched.written for watched in own)
            return _State(state.entries, watches) if may_abort else ILLEGAL
        if any(watched.changed for watched in own):
            return ILLEGAL

    if call.replies is None or len(call.replies) != len(call.commands):
        return ILLEGAL
    db = Database(state.entries)
    for command, reply in zip(call.commands, call.replies, strict=True):
        if not _matches(reply, execute(db, command)):
            return ILLEGAL
    if not db.written:
        return _State(state.entries, watches)
    return _state_after_write(state, call, db, watches)


def _state_after_write(before: _State, call: _Call, db: Database, watches: frozenset[_Watch]) -> _State:
    """The state that `call` has left in `db`, with `watches` marked where it has written or changed their keys."""
    entries = frozenset(db.entries.items())
    changed = {key for key, _ in entries ^ before.entries}
    # `SET key value`, without options, counts as a change even if it writes the same value again.
    changed |= {command[1] for command in call.commands if command[0] == "SET" and len(command) == 3}

    touched = {watched for watched in watches if watched.key in db.written}
    marked = {watched._replace(written=True, changed=watched.changed or watched.key in changed) for watched in touched}
    return _State(entries, (watches - touched) | marked)


def _matches(reply: Reply, model_reply: Reply) -> bool:
    if reply is _NO_STRING:
        return bool(model_reply != "string")
    return reply is _ANY or bool(reply == model_reply)


class _Space(SearchSpace[_Call]):
    """A call follows the required calls that precede it on its connection.

    It need not follow an optional one: a write with an unknown outcome may take effect after later commands.
    """

    def __init__(self, calls: Iterable[_Call], *, strict: bool) -> None:
        required: list[_Call] = []
        optional: list[_Call] = []
        before: list[int] = []  # for each required call, a bitmask of the required calls that it must follow
        self._before_optional: list[int] = []  # the same for each optional call
        calls_by_connection: dict[int, int] = {}  # for each connection, a bitmask of its required calls so far
        listing_calls = 0  # the bits of the current exchange's EXISTS calls, which have no order among themselves

        for call in sorted(calls, key=lambda call: call.invoked):
            earlier_calls = calls_by_connection.get(call.source.connection, 0)
            if call.ended == NEVER:
                optional.append(call)
                self._before_optional.append(earlier_calls)
                continue

            continues_listing = required and required[-1].source is call.source and call.is_read_only
            if not continues_listing:
                listing_calls = 0
            before.append(earlier_calls & ~listing_calls)
            bit = 1 << len(required)
            listing_calls |= bit
            calls_by_connection[call.source.connection] = earlier_calls | bit
            required.append(call)

        super().__init__(required, optional, partial(_step, strict=strict), before)

    def may_take(self, k: int, done: int, used: int) -> bool:
        missing_predecessors = self._before_optional[k] & ~done
        return not missing_predecessors


@dataclass(slots=True)
class _Connection:
    """What a connection has begun: a WATCH, a transaction, and the pages of a SCAN."""

    watch: Exchange | None = None
    queued: list[Command] | None = None  # None outside a transaction
    pages: list[Exchange] = field(default_factory=list)


class _Calls:
    """Translates exchanges to calls. A connection may send one WATCH for each transaction."""

    def __init__(self, history: Sequence[Exchange]) -> None:
        self.calls: list[_Call] = []
        # Every argument of every command, which includes the name of every key.
        self._words = sorted({word for exchange in history for word in exchange.command[1:]})
        connections: dict[int, _Connection] = {}
        for exchange in history:
            self._add(connections.setdefault(exchange.connection, _Connection()), exchange)

    def _add(self, connection: _Connection, exchange: Exchange) -> None:
        name = exchange.command[0]
        if name == "MULTI":
            connection.queued = []
        elif name in ("EXEC", "DISCARD"):
            if name == "EXEC":
                self._add_atomic(exchange, connection.queued or [], exchange.reply, connection.watch)
            connection.queued = None
            connection.watch = None
        elif connection.queued is not None:
            connection.queued.append(exchange.command)
        elif name in ("WATCH", "UNWATCH"):
            connection.watch = exchange if name == "WATCH" and exchange.reply == "OK" else None
        elif name == "SCAN":
            self._add_page(connection.pages, exchange)
        elif name == "EVAL" and exchange.command[1] in INVALIDATIONS:
            self._add_invalidation(exchange)
        else:
            self._add_atomic(exchange, [exchange.command], [exchange.reply])

    def _add_atomic(
        self, exchange: Exchange, commands: Sequence[Command], replies: Reply, watch: Exchange | None = None
    ) -> None:
        """Add a single command or a transaction. `replies` has one for each command, or is None if EXEC was aborted."""
        if exchange.reply in _REFUSALS:
            return
        if exchange.reply in (UNKNOWN_OUTCOME, _LEVEL_NOT_MET):
            if all(command[0] in READ_ONLY for command in commands):
                return  # a read without a reply shows nothing
            replies = [_ANY] * len(commands)
        elif isinstance(replies, list) and len(replies) == len(commands):
            replies = [
                self._comparable(exchange, commands[: position + 1], reply) for position, reply in enumerate(replies)
            ]
        elif replies is not None:
            # The reply of EXEC is malformed. With one reply too many, `_step` refuses the call in every state.
            replies = [_ANY] * (len(commands) + 1)

        watch_id = None
        if watch is not None:
            watch_id = watch.sent
            self.calls.append(_Call(watch, watch.sent, watch.answered, commands=(), replies=(), watch=watch_id))
        ended = NEVER if exchange.reply == UNKNOWN_OUTCOME else exchange.answered
        self.calls.append(_Call(exchange, exchange.sent, ended, commands, replies, watch_id))

    def _comparable(self, exchange: Exchange, commands: Sequence[Command], reply: Reply) -> Reply:
        """What the model must reply to the last of `commands`. The reply of KEYS is added as a listing instead."""
        *earlier, command = commands
        if command[0] != "KEYS" or not isinstance(reply, list):
            return normalize(command, reply)
        self._add_listing(exchange, command[1], reply, exempt=set(chain(*earlier)))
        return _ANY

    def _add_listing(self, exchange: Exchange, pattern: str, listed: list[str], exempt: Iterable[str] = ()) -> None:
        """Add an EXISTS for each name that could be listed, except for the names in `exempt`, which earlier commands
        of the same transaction may have written.
        """
        matching = {word for word in self._words if fnmatchcase(word, pattern)}
        for name in sorted(matching.union(listed).difference(exempt)):
            # EXISTS never replies 2 or -1, so a name that is listed twice, or does not match, is a violation.
            count = listed.count(name) if name in matching else -1
            self.calls.append(_Call(exchange, exchange.sent, exchange.answered, [("EXISTS", name)], [count]))

        if exchange.command[0] == "KEYS":
            # KEYS on its own: at one moment, no unlisted name holds a string.
            unlisted = [("TYPE", name) for name in sorted(matching.difference(listed))]
            self.calls.append(_Call(exchange, exchange.sent, exchange.answered, unlisted, [_NO_STRING] * len(unlisted)))

    def _add_page(self, pages: list[Exchange], exchange: Exchange) -> None:
        """Add a page of `SCAN cursor MATCH pattern ...`. The last page turns the iteration into a listing.

        A name may appear on two pages, and a failed page can be requested again. The connection must send nothing else
        between the pages.
        """
        if exchange.reply in (*_REFUSALS, UNKNOWN_OUTCOME):
            return
        if isinstance(exchange.reply, Error):
            # No other error is allowed, so add a call that is illegal in every state.
            self.calls.append(_Call(exchange, exchange.sent, exchange.answered, commands=(), replies=None))
            return

        # An iteration begins and ends with the cursor 0. Each reply is [next cursor, names].
        cursor = exchange.command[1]
        next_cursor = exchange.reply[0]
        if cursor == "0":
            pages.clear()
        pages.append(exchange)
        if next_cursor == "0":
            names = sorted({name for page in pages for name in page.reply[1]})
            pattern = exchange.command[3]
            whole_iteration = exchange._replace(sent=pages[0].sent, reply=names)
            self._add_listing(whole_iteration, pattern, names)

    def _add_invalidation(self, exchange: Exchange) -> None:
        """Add a script that lists keys by a pattern, and deletes them with one DEL.

        If its reply is unknown, it may have deleted any key that matches.
        """
        pattern = exchange.command[3]  # after EVAL, the script and the number of keys
        if isinstance(exchange.reply, list):
            self._add_listing(exchange, pattern, exchange.reply)
            self._add_atomic(exchange, [("DEL", *exchange.reply)], [_ANY])
        elif exchange.reply in (UNKNOWN_OUTCOME, _LEVEL_NOT_MET):
            for name in self._words:
                if fnmatchcase(name, pattern):
                    self._add_atomic(exchange._replace(reply=UNKNOWN_OUTCOME), [("DEL", name)], replies=None)
        else:
            self._add_atomic(exchange, [exchange.command], [exchange.reply])
