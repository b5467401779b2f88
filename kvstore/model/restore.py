"""Builds the atomic-batch steps (`kvstore.model.steps`) that restore a dumped key, and describes their errors."""

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, Final

from kvstore.model import steps, stream_actions
from kvstore.model.dumps import KeyPart, StreamConsumer, StreamEvent, StreamGroup, StreamLastId, StreamPending
from kvstore.model.primitives import DATABASE_PREFIXES
from kvstore.model.results import APPLIED, EVENT_ID_LOW, GROUP_EXISTS, STREAM_FULL, STREAM_NOT_FOUND, WRONG_TYPE
from kvstore.model.steps import Step, StepResult
from kvstore.model.streams import pack_fields, parse_id

_TYPE_MISMATCH_ERROR: Final = "the key holds another type than its earlier parts"
_STEP_ERRORS: Final = {steps.WRONG_KIND: _TYPE_MISMATCH_ERROR, steps.COLLECTION_FULL: "it has too many elements"}
_STREAM_ERRORS: Final = {
    WRONG_TYPE: _TYPE_MISMATCH_ERROR,
    EVENT_ID_LOW: "the ids of its events are not ascending",
    GROUP_EXISTS: "a group occurs twice",
    STREAM_NOT_FOUND: "a consumer belongs to no group",
    STREAM_FULL: "there are too many streams, groups, consumers or bytes of events",
}


def restore_steps(part: KeyPart) -> list[Step]:
    """The steps that write `part`. Part 0 replaces the key, and later parts append.

    Every part sets the time to live, so that a key whose last part never arrives still expires.
    """
    names = (part.key,)
    if part.type == "string":
        return [steps.Put(names, part.elements[0], part.ttl_ms or 0)]

    # Twice, because a string can share its name with a stream.
    part_steps: list[Step] = [] if part.part else [steps.Delete(names)] * 2
    part_steps += _write_steps(part)
    if part.ttl_ms:
        part_steps.append(steps.Expire(names, part.ttl_ms, steps.ALWAYS))
    return part_steps


def pin_steps(parts: Sequence[KeyPart]) -> list[Step]:
    """The steps that protect the restored keys from eviction if they may be locks. A dump does not say which are."""
    return [steps.Pin((part.key,)) for part in parts if part.ttl_ms and part.key.startswith(DATABASE_PREFIXES)]


def _write_steps(part: KeyPart) -> Iterator[Step]:
    names = (part.key,)
    elements = part.elements
    if part.type == "list":
        yield steps.Push(names, left=0, elements=tuple(elements), only_if_present=0)
    elif part.type == "set":
        yield steps.SetAdd(names, tuple(elements))
    elif part.type == "hash":
        yield steps.HashSet(names, tuple(chain.from_iterable(elements)), only_new=0)
    elif part.type == "zset":
        yield steps.Score(names, tuple(chain.from_iterable(elements)), flags=0)
    else:
        if not part.part:
            yield steps.change_stream(part.key, stream_actions.SetBounds(0, 0, 0, 0))  # creates it, even if empty
        for element in elements:
            yield from _stream_write_steps(part.key, element)


def _stream_write_steps(name: bytes, element: Any) -> Iterator[Step]:
    if isinstance(element, StreamEvent):
        packed = pack_fields(chain.from_iterable(element.fields))
        yield steps.change_stream(name, stream_actions.Add(parse_id(element.id), packed, trim=None, must_exist=0))
    elif isinstance(element, StreamLastId):
        # No action sets the last id, so add an event with that id and delete it.
        last_id = parse_id(element.last_id)
        yield steps.change_stream(name, stream_actions.Add(last_id, pack_fields(()), trim=None, must_exist=0))
        yield steps.change_stream(name, stream_actions.Delete((last_id,)))
    elif isinstance(element, StreamGroup):
        create = stream_actions.CreateGroup(element.group, parse_id(element.after), element.read, create_stream=0)
        yield steps.change_stream(name, create)
    elif isinstance(element, StreamConsumer):
        yield steps.change_stream(name, stream_actions.CreateConsumer(element.group, element.consumer))
    elif isinstance(element, StreamPending):
        options = stream_actions.DEFAULT_CLAIM._replace(
            delivered_ms=element.delivered_ms, times=element.deliveries, force=1, ids_only=1
        )
        ids = (parse_id(element.pending),)
        claim = stream_actions.Claim(element.group, element.consumer, idle_ms=0, ids=ids, options=options, bytes_max=0)
        yield steps.consume(name, claim)
    else:
        yield steps.change_stream(name, stream_actions.SetBounds(*element.bounds))


def first_error_message(applied: Sequence[Step], results: Sequence[StepResult]) -> str | None:
    """The error message for the first of the `applied` steps that failed; None if all succeeded."""
    for step, (error, value) in zip(applied, results, strict=True):
        if error:
            return _STEP_ERRORS.get(error, f"a write failed with error {error}")
        if isinstance(step, steps.ChangeStream | steps.Consume):
            status, *_ = value  # the fields of an OpResult
            if status != APPLIED:
                return _STREAM_ERRORS.get(status, f"a write failed with status {status}")
    return None
