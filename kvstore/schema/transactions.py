"""The body of `POST /v1/txn`, which is also the JSON that `kv txn` reads."""

from typing import Annotated, Any, ClassVar, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from kvstore import limits
from kvstore.errors import BadRequest
from kvstore.schema.members import (
    Base64Text,
    Bounded,
    Keyed,
    Name,
    PlainText,
    TextId,
    optional_bytes,
    plain_bytes,
    refuse_empty_bounds,
)


class CompareBody(Keyed, forbid_unknown_fields=True):
    """One comparison. `to` is a whole number; text for a value, or `to_base64`; true or false for `exists`."""

    target: Literal["value", "version", "create_revision", "mod_revision", "lease", "exists"] = "mod_revision"
    relation: Literal["=", "!=", "<", ">"] = "="
    to: Annotated[Any, Meta(extra_json_schema={"type": ["integer", "string", "boolean"]})] = UNSET
    to_base64: Base64Text = UNSET

    def operand(self) -> bytes | int:
        """What the target is compared to; a bool for `exists`. Raises BadRequest."""
        if self.target == "value":
            if isinstance(self.to, int):
                raise BadRequest("a comparison of a value needs text in to, or to_base64")
            return plain_bytes("to", self.to, self.to_base64)
        if self.to_base64 is not UNSET:
            raise BadRequest('to_base64 needs the target "value"')

        if self.target == "exists":
            if self.to is not UNSET and not isinstance(self.to, bool):
                raise BadRequest("exists must be compared to true or false")
            return self.to is not False
        if type(self.to) is not int:
            raise BadRequest(f"{self.target} must be compared to a whole number")
        return self.to


class UnchangedBody(msgspec.Struct, forbid_unknown_fields=True):
    """A comparison: none of `keys`, and no string with `prefix`, was created, changed or deleted after the revision
    `since`. Under the prefix, locks and the `except_keys` do not count, nor do keys whose rest matches none of the
    `patterns`, if any.
    """

    since: Annotated[int, Meta(ge=0, le=limits.REVISION_MAX)]
    keys: Annotated[list[PlainText], Meta(max_length=limits.UNCHANGED_KEYS_MAX)] = []
    keys_base64: Annotated[list[Base64Text], Meta(max_length=limits.UNCHANGED_KEYS_MAX)] = []
    prefix: PlainText = UNSET
    prefix_base64: Base64Text = UNSET
    patterns: Annotated[list[PlainText], Meta(max_length=limits.UNCHANGED_PATTERNS_BYTES_MAX)] = []
    patterns_base64: Annotated[list[Base64Text], Meta(max_length=limits.UNCHANGED_PATTERNS_BYTES_MAX)] = []
    except_keys: Annotated[list[PlainText], Meta(max_length=limits.UNCHANGED_KEYS_MAX)] = []
    except_keys_base64: Annotated[list[Base64Text], Meta(max_length=limits.UNCHANGED_KEYS_MAX)] = []

    def operands(self) -> tuple[int, list[bytes], bytes | None, list[bytes], list[bytes]]:
        """The revision, the keys, the prefix, the patterns and the excepted keys. Raises BadRequest."""
        return (
            self.since,
            _all_bytes("keys", self.keys, self.keys_base64),
            optional_bytes("prefix", self.prefix, self.prefix_base64),
            _all_bytes("patterns", self.patterns, self.patterns_base64),
            _all_bytes("except_keys", self.except_keys, self.except_keys_base64),
        )


def _all_bytes(name: str, plain: list[Any], encoded: list[Any]) -> list[bytes]:
    return [plain_bytes(name, each, UNSET) for each in plain] + [plain_bytes(name, UNSET, each) for each in encoded]


class PutStep(Keyed, forbid_unknown_fields=True, tag_field="op", tag="put"):
    """Put a value under a key. It then expires with `lease`, after `ttl_seconds`, as before with `keep_lease`, or
    never.
    """

    EITHER: ClassVar[tuple[str, ...]] = ("key", "value")

    value: PlainText = UNSET
    value_base64: Base64Text = UNSET
    lease: Annotated[int, Meta(ge=0, le=limits.REVISION_MAX)] = 0
    keep_lease: bool = False
    ttl_seconds: Annotated[float, Meta(ge=0.001, le=limits.KEY_TTL_MS_MAX / 1000)] | None = None


class GetStep(Keyed, forbid_unknown_fields=True, tag_field="op", tag="get"):
    """Read one key, as it was before the transaction."""


class DeleteStep(Keyed, forbid_unknown_fields=True, tag_field="op", tag="delete"):
    """Delete one string; one that is absent is no error, unless the name holds another type."""


class _Range(Bounded, forbid_unknown_fields=True):
    def bounds(self) -> tuple[bytes | None, bytes | None, bytes | None]:
        """Like `given_bounds`, but either a prefix or a bound is required."""
        prefix, start, end = self.given_bounds()
        has_bound = start is not None or end is not None
        if prefix is not None and has_bound:
            raise BadRequest("give prefix, or start and end, not both")
        if prefix is None and not has_bound:
            raise BadRequest("no keys are named: give prefix, or start and end")
        return prefix, start, end


class DeleteRangeStep(_Range, forbid_unknown_fields=True, tag_field="op", tag="delete_range"):
    """Delete all keys of a range. Neither the prefix nor a bound may be empty; all keys start at the byte 0. A range
    with collections or streams is refused, unless `strings_only` leaves them.
    """

    strings_only: bool = False

    def bounds(self) -> tuple[bytes | None, bytes | None, bytes | None]:
        bounds = super().bounds()
        refuse_empty_bounds(bounds)
        return bounds


class RangeStep(_Range, kw_only=True, forbid_unknown_fields=True, tag_field="op", tag="range"):
    """Read a range, as it was before the transaction. `limit` 0: all of it."""

    limit: Annotated[int, Meta(ge=0, lt=1 << 31)] = 0
    reverse: bool = False


class AppendStep(msgspec.Struct, forbid_unknown_fields=True, tag_field="op", tag="append"):
    """Append an event to a stream, atomically with the rest of the transaction."""

    stream: Annotated[str, Meta(min_length=1, max_length=limits.KEY_BYTES_MAX)]
    fields: dict[str, str] = {}
    fields_base64: dict[str, str] = {}


class AcknowledgeBody(msgspec.Struct, forbid_unknown_fields=True):
    """Events that a group is done with."""

    group: Name
    ids: Annotated[list[TextId], Meta(max_length=limits.EVENTS_AT_ONCE_MAX)]


class AcknowledgeStep(AcknowledgeBody, kw_only=True, forbid_unknown_fields=True, tag_field="op", tag="acknowledge"):
    """Acknowledge events for a group. If one of them is not pending, the transaction changes nothing."""

    stream: Annotated[str, Meta(min_length=1, max_length=limits.KEY_BYTES_MAX)]


# Transactions nest one level deep: the inner one has no `txn` step.
_InnerStep = PutStep | GetStep | DeleteStep | DeleteRangeStep | RangeStep | AppendStep | AcknowledgeStep


class InnerTxnStep(msgspec.Struct, forbid_unknown_fields=True, tag_field="op", tag="txn", rename={"otherwise": "else"}):
    """A transaction within a transaction."""

    compare: list[CompareBody] = []
    then: list[_InnerStep] = []
    otherwise: list[_InnerStep] = []


AnyStep = _InnerStep | InnerTxnStep


class TxnBody(msgspec.Struct, forbid_unknown_fields=True, rename={"otherwise": "else"}):
    """Body of `POST /v1/txn`: `then` is executed if all comparisons hold, with `unchanged`, otherwise `else`."""

    compare: list[CompareBody] = []
    unchanged: UnchangedBody | UnsetType = UNSET
    then: list[AnyStep] = []
    otherwise: list[AnyStep] = []
