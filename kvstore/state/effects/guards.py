"""The preconditions of atomic batches: a node takes them when it reads, and every member checks them (AB1)."""

from kvstore.model import steps
from kvstore.model.steps import Guard
from kvstore.model.streams import FIRST_ID
from kvstore.state.contents import Contents
from kvstore.state.effects import changes


def guard_of(contents: Contents, name: bytes) -> Guard:
    """A guard for an atomic batch: a precondition that holds until the key `name` changes."""
    stream = contents.streams.get(name)
    mark = b"" if stream is None else b"%b%d" % (stream.last_id, len(stream))
    revision = changes.changed_at(contents, name, contents.records.get(name))
    return Guard(name, revision, contents.collections.version, mark)


def holds(contents: Contents, guard: Guard) -> bool:
    """Whether the key of `guard` is unchanged since the guard was made."""
    if guard.revision == steps.PENDING_GUARD:
        # This guard is on a group's pending event: `mark` is its id and the group, `version` whether it was pending.
        event_id = guard.mark[: len(FIRST_ID)]
        group = guard.mark[len(FIRST_ID) :]
        return contents.streams.is_pending(guard.name, group, event_id) == guard.version

    current = guard_of(contents, guard.name)
    unchanged = guard.revision == current.revision and guard.mark == current.mark
    return unchanged and contents.collections.changed_at(guard.name) <= guard.version
