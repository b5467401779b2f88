"""Errors that several packages of the platform raise."""

from kvstore.errors import LocalError


class InvalidSettings(LocalError):
    """The configuration file or a flag is invalid; the message says which and why."""

    exit_code = 2
