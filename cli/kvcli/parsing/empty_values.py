"""An empty option or argument is refused, because it usually comes from a variable that is not set.

Taken as given, it would select every key, name the current directory, or switch off what `--tls-cert "$CERT"` was to
switch on.
"""

from typing import Final

import click

_NEEDS_YES: Final = "the command itself asks for --yes"
_READS: Final = "as a prefix it selects all keys, which are only read"
_DATA: Final = "it is data, which may be empty"

# The exceptions: by command and name of the parameter, each with its reason.
MAY_BE_EMPTY: Final = {
    "delete": dict.fromkeys(("key", "prefix", "start", "end"), _NEEDS_YES),
    "role grant": dict.fromkeys(("argument", "prefix", "start", "end"), _NEEDS_YES),
    "role revoke": dict.fromkeys(("argument", "prefix", "start", "end"), "it must match a grant exactly"),
    "user admit": dict.fromkeys(("keys", "read", "locks", "channels"), _NEEDS_YES),
    "get": {"key": _READS, "default": _DATA},
    "watch": {"key": _READS, "prefix": _READS},
    "du": {"prefix": _READS},
    "export": {"prefix": _READS, "strip_prefix": "it goes with an empty --prefix, and strips nothing"},
    "snapshot get": {"key": _READS},
    "events list": {"prefix": _READS},
    "put": {"value": _DATA},
    "elect": {"value": _DATA},
    "events publish": {"data": _DATA},
    "schedule add": dict.fromkeys(("run_as", "service"), "it clears what the schedule would keep"),
    "deploy new": dict.fromkeys(("groups", "include"), "it clears the list, so that less is shipped"),
}


def refuse(ctx: click.Context, path: str, words: list[str]) -> None:
    """Raises click.UsageError if `words` give the command at `path` an empty value that is no exception."""
    # The words are parsed once more, because a type such as Path hides that its text was empty.
    given, _, parameters = ctx.command.make_parser(ctx).parse_args(list(words))
    if any(parameter.is_eager for parameter in parameters):  # --help
        return

    for parameter in parameters:
        value = given.get(parameter.name or "")
        texts = value if isinstance(value, (list, tuple)) else [value]
        if "" in texts and parameter.name not in MAY_BE_EMPTY.get(path, ()):
            name = (
                max(parameter.opts, key=len) if isinstance(parameter, click.Option) else parameter.human_readable_name
            )
            raise click.UsageError(
                f"{name} is empty. If it comes from a variable, check that the variable is set.", ctx
            )
