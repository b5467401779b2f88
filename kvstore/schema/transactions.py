"""The body of `POST /v1/txn`, which is also the JSON that `kv txn` reads."""

from typing import Annotated, Any, ClassVar, Literal

import msgspec
from msgspec import UNSET, Meta

from kvstore import limits
from kvstore.errors import BadRequest
from kvstore.schema.members import Base64Text, Bounded, Keyed, Name, PlainText, TextId, plain_bytes, refuse_empty_bounds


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


class PutStep(Keyed, forbid_unknown_fields=True, tag_field="op", tag="put"):
    """Put a value under a key. Without `lease` the key then has none; `keep_lease` keeps its present one."""

    EITHER: ClassVar[tuple[str, ...]] = ("key", "value")

    value: PlainText = UNSET
    value_base64: Base64Text = UNSET
    lease: Annotated[int, Meta(ge=0, le=limits.REVISION_MAX)] = 0
    keep_lease: bool = False


class GetStep(Keyed, forbid_unknown_fields=True, tag_field="op", tag="get"):
    """Read one key, as it was before the transaction."""


class DeleteStep(Keyed, forbid_unknown_fields=True, tag_field="op", tag="delete"):
    """Delete one key; one that is absent is no error."""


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
    """Delete all keys of a range. Neither the prefix nor a bound may be empty; all keys start at the byte 0."""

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
    """Body of `POST /v1/txn`: `then` is executed if all comparisons hold, otherwise `else`."""

    compare: list[CompareBody] = []
    then: list[AnyStep] = []
    otherwise: list[AnyStep] = []
