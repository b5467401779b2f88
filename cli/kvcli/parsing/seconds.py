"""The type of every option and argument that takes a duration."""

from typing import Any

import click

from kvstore.util.durations import parse_seconds


class Seconds(click.FloatRange):
    """A number of seconds, or a duration with units. The bounds are in seconds."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            seconds = parse_seconds(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return super().convert(seconds, param, ctx)
