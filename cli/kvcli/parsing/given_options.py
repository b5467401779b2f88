"""Tells the options that the user gave from those that have their default."""

import click
from click.core import ParameterSource


def given_options(*names: str) -> set[str]:
    """Those of the current command's parameters `names` that were given."""
    context = click.get_current_context()
    return {name for name in names if context.get_parameter_source(name) is not ParameterSource.DEFAULT}
