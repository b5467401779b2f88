"""The comparisons and steps of a transaction. `kvstore.model.transactions` has their rules and results.

A step that writes has the same tag as the operation with the same effect.

To add a step, define a struct with a new tag here, and add it to `Step`. Then mypy names each `match` that lacks it. A
step that writes also needs a row in tests/support/store/key_operations.py.
"""

from kvstore.model import stream_actions
from kvstore.model.fields import Count, Fields, Flag, Positive, Tagged


class Unchanged(Fields, frozen=True):
    """The keys that must not have changed after the revision `since` (`kvstore.state.effects.unchanged`)."""

    since: Count
    keys: tuple[bytes, ...]
    prefix: bytes | None
    patterns: tuple[bytes, ...]
    except_keys: tuple[bytes, ...]


class Comparison(Fields, frozen=True):
    """Compares the `target` of a key with `to`: bytes for TARGET_VALUE, 0 or 1 for TARGET_EXISTS, else a number.

    With TARGET_UNCHANGED, the key is empty, and `to` names the keys.
    """

    target: int
    key: bytes
    relation: int
    to: int | bytes | Unchanged


class Put(Tagged, frozen=True, tag=0):
    """Puts a key. `lease` is as in `kvstore.model.commands`."""

    key: bytes
    value: bytes
    lease: int


class PutExpiring(Put, frozen=True, tag=39):
    """Puts a key with a deadline, and so with no lease."""

    ttl_ms: Positive


class Delete(Tagged, frozen=True, tag=1):
    """Deletes a string. The transaction is refused if the name holds only another type."""

    key: bytes


class DeleteString(Delete, frozen=True, tag=40):
    """Deletes a string, and ignores other types."""


class Nested(Tagged, frozen=True, tag=5):
    """An inner transaction. It cannot hold another."""

    comparisons: tuple[Comparison, ...]
    then: tuple[Step, ...]
    otherwise: tuple[Step, ...]


class DeleteRange(Tagged, frozen=True, tag=6):
    """Deletes the strings from `start` up to `end` (exclusive; None: no upper bound).

    The transaction is refused if the range holds another type.
    """

    start: bytes
    end: bytes | None


class DeleteStrings(DeleteRange, frozen=True, tag=41):
    """Deletes the strings of a range, and ignores other types."""


class ChangeStream(Tagged, frozen=True, tag=16):
    """Appends an event, or acknowledges events (`kvstore.model.stream_actions`)."""

    number: int
    stream: bytes
    action: stream_actions.HeldChange

    def __post_init__(self) -> None:
        stream_actions.decode_change(self, self.number, self.action)


class Get(Tagged, frozen=True, tag=20):
    """Reads a key."""

    key: bytes


class Range(Tagged, frozen=True, tag=21):
    """Reads at most `limit` keys of a range; 0 means no limit."""

    start: bytes
    end: bytes | None
    limit: int
    reverse: Flag | bool


Step = Put | PutExpiring | Delete | DeleteString | Nested | DeleteRange | DeleteStrings | ChangeStream | Get | Range


def change_stream(name: bytes, action: stream_actions.Change) -> ChangeStream:
    """Build a step that changes the stream `name`."""
    return ChangeStream(stream_actions.number_of(action), name, action)
