"""Errors that several packages of the platform raise."""

from kvstore.errors import LocalError


class WrongSettings(LocalError):
    """The file or a flag cannot be used; says which and why."""

    exit_code = 2
