"""The spellings of a prefix: `--prefix P`, `--prefix=P` and `P --prefix` mean the same.

A command declares `--prefix` as a switch for its argument, or as a `PrefixOption`. `normalized` adds the spellings that
click would refuse. Its own optional values do not serve, because they cannot begin with a dash.
"""

import os
from collections.abc import Sequence
from typing import Any, Final

import click

_NAME: Final = "--prefix"
# The value of a `PrefixOption` that was written as a switch. No command line can contain it.
_SWITCH: Final = "\0"

ALL_KEYS: Final = {"start": b"\0"}
"""As arguments for the client. No key is empty, so none is lower."""

prefix_switch = click.option(_NAME, "as_prefix", is_flag=True, expose_value=False, help="Optional, as in 'kv get'.")
"""For a command whose argument is always a prefix."""


class PrefixOption(click.Option):
    """`--prefix P`, which may also be a switch for the command's argument. Pass both to `key_and_prefix`."""


def normalized(words: list[str], parameters: Sequence[click.Parameter]) -> list[str]:
    """`words`, with the prefix spelled as the command with these `parameters` declares it."""
    options = {name: param for param in parameters if isinstance(param, click.Option) for name in param.opts}
    if _NAME not in options:
        return words

    result: list[str] = []
    arguments: list[str] = []  # they follow `--`, so that one with a leading dash is not taken for an option
    for index, word in enumerate(words):
        if word == "--":
            return result + words[index:] + arguments
        if options[_NAME].is_flag and word.startswith(f"{_NAME}="):
            result.append(_NAME)
            arguments.append(word.removeprefix(f"{_NAME}="))
        elif isinstance(options[_NAME], PrefixOption) and word == _NAME:
            # It is a switch if no value follows: only the end, `--`, or another option.
            following = words[index + 1].partition("=")[0] if index + 1 < len(words) else "--"
            result += [word, _SWITCH] if following == "--" or following in options else [word]
        else:
            result.append(word)
    return [*result, "--", *arguments] if arguments else result


def key_and_prefix(argument: str | None, option: str | None) -> tuple[str | None, str | None]:
    """The key and the prefix that a command's argument and its `PrefixOption` name. Raises click.UsageError."""
    if option != _SWITCH:
        return argument, option
    if argument is None:  # an empty shell variable must not select all keys
        raise click.UsageError("--prefix needs a prefix. For all keys, write --prefix ''.")
    return None, argument


def range_arguments(prefix: str | None, start: str | None, end: str | None) -> dict[str, Any]:
    """The client's arguments for a range to delete or grant. Nodes refuse an empty bound there, so it is left out."""
    bounds = {"prefix": prefix, "start": start, "end": end}
    return {name: os.fsencode(bound) for name, bound in bounds.items() if bound} or dict(ALL_KEYS)
