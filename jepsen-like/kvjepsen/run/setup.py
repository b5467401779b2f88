"""Separates a failure to set up an experiment from a failure of the store during it."""

from collections.abc import Iterator
from contextlib import contextmanager

from kvcluster.supervisor import NotReady
from kvstore.errors import KvError, LocalError


class SetupFailed(NotReady):
    """An experiment could not begin, so it says nothing about the store. Its verdict is `incomplete`."""

    exit_code = 5


@contextmanager
def setting_up(what: str, *more_errors: type[Exception]) -> Iterator[None]:
    """Turn the errors of nodes and of the machine, and `more_errors`, into SetupFailed, keeping the whole message."""
    errors: tuple[type[Exception], ...] = (KvError, LocalError, OSError, *more_errors)
    try:
        yield
    except errors as error:
        raise SetupFailed(f"could not set up {what}: {str(error) or type(error).__name__}") from error
