"""Results of operations and queries.

To add a field to a response, put it into its result, here or in `records`, with a default until the previous release
sends it too. Name it in cli/kvcli/help/shapes.py. Then run `make generate`, and the tests that show the field with
`KV_GOLDEN=write`.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from kvstore.errors import Outcome
from kvstore.model.primitives import Level, Stamp
from kvstore.model.records import ROWS as ROWS
from kvstore.model.records import ClusterView as ClusterView
from kvstore.model.records import MemberView as MemberView
from kvstore.model.records import Receipt as Receipt
from kvstore.model.records import Record as Record

# The status of an applied operation, the first element of an OpResult.
APPLIED: Final = 0
PRECONDITION_FAILED: Final = 1
NOT_FOUND: Final = 2
SUPERSEDED: Final = 3
IDEMPOTENCY_CONFLICT: Final = 4
EXPIRED: Final = 5  # the session or its stored result has expired
FULL: Final = 6
DUPLICATE: Final = 7
GAP: Final = 8  # earlier level ONE writes of the node are missing
WRONG_EPOCH: Final = 9
TOO_LARGE: Final = 10
LEASE_NOT_FOUND: Final = 11
STALE_TERM: Final = 12
COMPACTED: Final = 13
AUTH_OLD: Final = 14  # authorized at an outdated auth revision
AUTH_REFUSED: Final = 15
AUTH_NOT_FOUND: Final = 16
STREAM_NOT_FOUND: Final = 17
STREAM_FULL: Final = 18
GROUP_EXISTS: Final = 19
EVENT_ID_LOW: Final = 20
EVENT_NOT_PENDING: Final = 21
WRONG_TYPE: Final = 22
INVALID: Final = 23

WRONG_TYPE_DETAIL: Final = "the name holds a Redis list, hash, set or sorted set; delete it with DEL first"


class OpResult(NamedTuple):
    """Result of one applied operation; sent to peers as an array.

    With `status` APPLIED, `revision` and `version` are the key's new ones (version 0 for a delete). With any other
    status, nothing has changed:

    - PRECONDITION_FAILED: `revision` and `version` are the key's current ones, both 0 if it is absent.
    - NOT_FOUND: a delete of an absent key. `revision` is the store's, `version` 0.
    - SUPERSEDED: a level ONE write is older than the key's last change. `revision` and `version` are 0.
    - IDEMPOTENCY_CONFLICT: another request used this idempotency key or sequence number.
    - EXPIRED: the session has expired, or the client has already acknowledged this result.
    - FULL: the limit named in `detail` is reached.
    - DUPLICATE, GAP (`revision` is the mark), WRONG_EPOCH: see `kvstore.state.retries.applied_hints`.
    - TOO_LARGE: it would change, attach or read more than one operation may; `amount` is the count or size.
    - LEASE_NOT_FOUND: a lease that it names does not exist.
    - STALE_TERM: the leader that proposed it has been replaced.
    - COMPACTED: a compaction to a revision already compacted or not yet reached. `revision` is the compacted one.
    - AUTH_OLD: it was not authorized at the current auth revision, which is in `revision`.
    - AUTH_REFUSED, AUTH_NOT_FOUND: a change of users or roles is impossible; `detail` says why.
    - STREAM_NOT_FOUND (see `is_group_missing`), STREAM_FULL, GROUP_EXISTS, EVENT_ID_LOW (a new event's id is
      not above the last one), EVENT_NOT_PENDING: see `kvstore.state.datatypes.stream_store`.
    - WRONG_TYPE: the name holds a list, hash, set or sorted set. Of a delete, `amount` is the number of collections and
      streams that it would leave, and `detail` its key if it names only one.
    - INVALID: its arguments are invalid. Only leaders before 0.15 append such an operation.

    Operations that write no single key use the field `version` for something else. The properties below name each
    such use. A transaction's `detail` has its results (`kvstore.model.transactions`).
    """

    status: int
    revision: int
    version: int
    detail: bytes = b""

    @property
    def keys_deleted(self) -> int:
        """The number of keys that a range delete or a lease revocation has deleted."""
        return self.version

    @property
    def conditions_held(self) -> bool:
        """Whether the comparisons of a transaction, or the guards of an atomic batch, have held."""
        return self.version != 0

    @property
    def amount(self) -> int:
        """How many events, groups or consumers an action on a stream has affected. See also TOO_LARGE."""
        return self.version

    @property
    def is_group_missing(self) -> bool:
        """With STREAM_NOT_FOUND: whether the stream exists, and only the consumer group does not."""
        return self.version != 0


STREAM_BOUNDS: Final = "bounds"
"""The detail of STREAM_FULL when a stream is at its own bounds and a group still needs its oldest event."""


def bound_reached(setting: str, status: int = FULL) -> OpResult:
    """Build a FULL or STREAM_FULL result that names the `setting` whose limit was reached.

    Do not store this result in the replicated state: nodes before 0.11 omit the name, so the replicas would differ.
    """
    return OpResult(status, revision=0, version=0, detail=setting.encode())


RecordFields = tuple[bytes, int, int, int, int, tuple[int, int, str, int]]
"""A `Record`, or its fields in plain tuples, which take half as long to make."""

Row = tuple[bytes, RecordFields]
"""A key and its record, as a range read returns them."""


def with_named_fields(rows: Iterable[Row]) -> list[tuple[bytes, Record]]:
    """`rows`, each with a `Record`."""
    return [(key, Record._make([*fields, Stamp._make(stamp)])) for key, (*fields, stamp) in rows]


class WriteAnswer(NamedTuple):
    """The response to a successful write.

    `acked` is the number of voters that have the write, and `required` the number that its consistency `level` needs.
    At level ONE the outcome is "pending": there is no revision or version yet, but a `receipt` for querying the
    outcome.
    """

    key: bytes
    revision: int | None
    version: int | None
    level: Level
    required: int
    acked: int
    outcome: Outcome | Literal["pending"]
    receipt: str | None


class ReadAnswer(NamedTuple):
    """The response to a read of one key. `record` is None if the key is absent.

    The other fields describe the state that was read. At level ONE, a record with mod_revision 0 is a write that this
    node has acknowledged and that is not committed yet.
    """

    record: Record | None
    revision: int
    applied_index: int
    leader: str | None
    stamp: Stamp


@dataclass(frozen=True, slots=True)
class RangeAnswer:
    """One page of a range read, at `revision`.

    `count` is the number of keys in the whole range, not on the page. `next_key` is the last key of this page, after
    which the next page starts; None on the last page.
    """

    revision: int
    count: int
    records: Sequence[Row]
    next_key: bytes | None
    applied_index: int
    leader: str | None
    stamp: Stamp


class TxnAnswer(NamedTuple):
    """The response to a transaction that was applied at `revision`.

    `answers` has the result of each step of the chosen branch, in the format that `kvstore.model.transactions`
    describes.
    """

    succeeded: bool
    revision: int
    level: Level
    required: int
    acked: int
    answers: tuple[Any, ...]


class LeaseAnswer(NamedTuple):
    """A lease: its full time to live, its remaining time, and the keys that are attached to it."""

    id: int
    ttl_ms: int
    left_ms: int
    keys: tuple[bytes, ...]


class Change(NamedTuple):
    """One change of a key at `revision`. `record` is the new record (None for a delete), `previous` the old one."""

    revision: int
    key: bytes
    record: Record | None
    previous: Record | None
