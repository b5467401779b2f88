"""Error messages that name the key, stream or group of the request, which a node's response does not repeat.

`detail` holds the fact, for `kv` and other front ends. `str(error)` adds the remedy for a Python program.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.client.data import Data, printable
from kvstore.errors import GroupExists, KvError, NotFound, PreconditionFailed, StreamNotFound


def name_key(error: KvError, key: Data, *, if_revision: int | None = None, if_absent: bool = False) -> None:
    """Rewords the error of a put or delete of `key`."""
    if not isinstance(error, (NotFound, PreconditionFailed)):
        return
    revision = 0 if isinstance(error, NotFound) else error.revision
    if revision:
        fact = f"already exists (revision {revision})" if if_absent else f"is at revision {revision}"
        fact += "" if if_revision is None else f", not {if_revision}"
    else:
        fact = "does not exist"
    _reword(error, f"'{printable(key)}' {fact}", "Nothing was changed.")


@contextmanager
def naming_stream(stream: Data, group: str | None = None) -> Iterator[None]:
    """Rewords the errors of a request about `stream`, or about one of its groups."""
    try:
        yield
    except StreamNotFound as error:
        if group is None:
            _reword(error, f"Stream '{printable(stream)}' does not exist", "Create it with publish() or add_group().")
        else:
            fact = f"Stream '{printable(stream)}' has no group '{printable(group)}'"
            _reword(error, fact, "Create it with add_group().")
        raise
    except GroupExists as error:
        fact = f"Stream '{printable(stream)}' already has a group '{printable(group or '')}'"
        _reword(error, fact, "Pass exist_ok=True to use it as it is.")
        raise


def _reword(error: KvError, fact: str, remedy: str) -> None:
    error.detail = fact
    error.args = (f"{fact}. {remedy}",)
