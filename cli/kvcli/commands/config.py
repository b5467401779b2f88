"""`kv config`: settings and secrets of services. Each change is rolled out as a new release."""

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from kvcli import output
from kvcli.commands.deploy import report, with_deployments
from kvcli.exit_codes import Exit
from kvcli.help.pages import group
from kvcli.options import global_options, settings
from kvcli.output import Mode, visible

if TYPE_CHECKING:
    from kvfleet.deploy.configuration import Configuration, Value

_SECRET: Final = "(secret)"


@group(short_help="Settings and secrets of services.")
def config() -> None:
    """Settings and secrets of services, which receive them as environment variables. Each change creates a new version
    of the settings and is rolled out like a release: if the service fails with it, it is rolled back.
    """


@config.command("set", short_help="Change settings.")
@click.argument("name", metavar="SERVICE")
@click.argument("assignments", metavar="[NAME=VALUE]...", nargs=-1)
@click.option(
    "--secret", "secrets", multiple=True, metavar="NAME", help="Prompt for a secret that only its hosts can read."
)
@click.option("--file", "files", multiple=True, metavar="NAME=PATH", help="A secret file; the variable has its path.")
@click.option("--env-file", metavar="FILE", help="NAME=VALUE lines, - for standard input.")
@click.option("--detach", is_flag=True, help="Do not wait for the rollout.")
@global_options
def set_(
    name: str,
    assignments: tuple[str, ...],
    secrets: tuple[str, ...],
    files: tuple[str, ...],
    env_file: str | None,
    detach: bool,
) -> int:
    """Change settings of a service in one version, and wait until it runs with them.

    Secrets are prompted for. Without a terminal one is read from standard input, and several from the environment
    variables of their names. A secret stays one until it is unset, and whatever --env-file adds or changes becomes
    one.
    """
    from kvfleet.deploy.configuration import Value
    from kvstore.util.text_files import NotText, read_text

    values: dict[str, Value | None] = {}
    if env_file is not None:
        values.update(_read_env_file(name, env_file))
    for setting, value in map(_split_assignment, assignments):
        values[setting] = Value(value)
    for setting, path in map(_split_assignment, files):
        try:
            values[setting] = Value(read_text(path), encrypted=True, file=True)
        except NotText as error:
            raise click.UsageError(f"{path}: {error}") from None
    may_use_stdin = len(secrets) == 1 and env_file != "-"
    for setting in secrets:
        values[setting] = Value(_read_secret(setting, may_use_stdin=may_use_stdin), encrypted=True)

    if not values:
        raise click.UsageError("missing setting: give NAME=VALUE, --secret NAME, --file NAME=PATH or --env-file FILE")
    return _report_change(name, values, detach, if_changed=env_file is not None)


def _read_env_file(name: str, path: str) -> dict[str, Value]:
    from kvfleet.deploy.configuration import Value
    from kvstore.errors import NotFound
    from kvstore.util import env_files

    if path == "-":
        variables = env_files.parse(sys.stdin.read(), "standard input")
    else:
        variables = env_files.read(Path(path))
    if variables.pop("PORT", None) is not None:
        output.warn("PORT is left out: each instance gets its own")

    try:
        plain = {setting: value.value for setting, value in _version(name).values.items() if not value.encrypted}
    except NotFound:
        plain = {}
    return {setting: Value(value, encrypted=plain.get(setting) != value) for setting, value in variables.items()}


def _split_assignment(text: str) -> tuple[str, str]:
    name, sign, value = text.partition("=")
    if not sign:
        raise click.UsageError(f"{text!r} is not NAME=...")
    return name, value


def _read_secret(setting: str, *, may_use_stdin: bool) -> str:
    """Read the value of a secret: from a prompt on a terminal, else from standard input or the environment."""
    if sys.stdin.isatty():
        return str(click.prompt(setting, hide_input=True, err=True))
    if may_use_stdin:
        value = sys.stdin.read().removesuffix("\n") or os.environ.get(setting, "")
        if not value:
            raise click.UsageError(f"Standard input is empty. To give {setting} an empty value, write {setting}=")
        return value
    if not os.environ.get(setting):
        raise click.UsageError(f"several secrets are read from the environment, and {setting} is not set there")
    return os.environ[setting]


@config.command(short_help="Take settings away.")
@click.argument("name", metavar="SERVICE")
@click.argument("setting_names", metavar="NAME...", nargs=-1, required=True)
@click.option("--detach", is_flag=True, help="Do not wait for the rollout.")
@global_options
def unset(name: str, setting_names: tuple[str, ...], detach: bool) -> int:
    """Remove settings of a service, and wait until it runs without them."""
    return _report_change(name, dict.fromkeys(setting_names, None), detach)


def _report_change(name: str, values: dict[str, Value | None], detach: bool, *, if_changed: bool = False) -> int:
    """Change the settings (None removes one), and follow the release, if one results. Returns the exit code."""
    version, release = with_deployments(lambda deployments: deployments.configure(name, values, if_changed=if_changed))
    if release:
        return report(name, release, detach, values.keys())

    if version:
        text = "will get these settings when it is deployed"
    else:  # nothing has changed, so no version was made
        text = "has these settings already"
        version = with_deployments(lambda deployments: deployments.configured(name))
    output.write_result({"service": name, "config": version}, f"{visible(name)} {text}", settings().output)
    return Exit.OK


@config.command(short_help="Give a service a token that identifies it as a caller.")
@click.argument("name", metavar="SERVICE")
@click.option("--detach", is_flag=True, help="Do not wait for the rollout.")
@global_options
def token(name: str, detach: bool) -> int:
    """Make a new token for a service, as its secret SERVICE_TOKEN. With the header 'Authorization: Bearer TOKEN' its
    requests reach the services that have it among their 'callers'. An earlier token is valid until its last instance
    stops.
    """
    from kvfleet.deploy.configuration import TOKEN_SETTING, new_token

    return _report_change(name, {TOKEN_SETTING: new_token()}, detach)


@config.command(short_help="Let a reinstalled host read secrets.")
@click.argument("name", metavar="SERVICE")
@click.argument("host")
@click.option("--detach", is_flag=True, help="Do not wait for the rollout.")
@global_options
def trust(name: str, host: str, detach: bool) -> int:
    """Let HOST read the secrets of a service again. A reinstalled host has a new key, and so would an impostor with its
    password, so it gets no secrets until you confirm it.
    """
    return report(name, with_deployments(lambda deployments: deployments.trust(name, host)), detach)


@config.command(short_help="Show the settings of a service.")
@click.argument("name", metavar="SERVICE")
@click.option("--version", "number", type=click.IntRange(1), metavar="N", help="[default: the running version]")
@global_options
def show(name: str, number: int | None) -> int:
    """Print the settings of a service, but no secret. Exit code 1 if there are none."""
    configuration = _version(name, number)
    if settings().output is Mode.JSON:
        output.write_json(_redacted(configuration))
        return Exit.OK
    for setting, value in configuration.values.items():
        output.write_line(f"{setting}={_SECRET if value.encrypted else visible(value.value)}")
    return Exit.OK


@config.command(short_help="Print the settings as an env file.")
@click.argument("name", metavar="SERVICE")
@click.option("--version", "number", type=click.IntRange(1), metavar="N", help="[default: the running version]")
@global_options
def export(name: str, number: int | None) -> None:
    """Print the settings of a service as lines that --env-file, honcho and python-dotenv read. Secrets are named in
    comments, without their values: only the service's hosts can open them.
    """
    from kvstore.util import env_files

    values = _version(name, number).values
    for line in env_files.render({setting: value.value for setting, value in values.items() if not value.encrypted}):
        output.write_line(line)
    for setting, value in values.items():
        if value.encrypted:
            output.write_line(f"# {setting} is a secret")


def _version(name: str, number: int | None = None) -> Configuration:
    """Return version `number` of the settings, or the current one for None. Raises NotFound."""
    from kvstore.errors import NotFound

    versions = with_deployments(lambda deployments: deployments.configurations(name))
    version = number
    if version is None:
        version = with_deployments(lambda deployments: deployments.configured(name))
    if version not in versions:
        raise NotFound(f"{name} has no settings" if number is None else f"{name} has no version {number}")
    return versions[version]


def _redacted(configuration: Configuration) -> dict[str, Any]:
    """Return the settings as JSON, without the values of secrets."""
    return {
        name: {"value": None if value.encrypted else value.value, "encrypted": value.encrypted, "file": value.file}
        for name, value in configuration.values.items()
    }


@config.command(short_help="List all versions of the settings.")
@click.argument("name", metavar="SERVICE")
@global_options
def history(name: str) -> None:
    """Print when each version of the settings was made, and what it changed, the newest last."""
    from datetime import datetime

    versions = with_deployments(lambda deployments: deployments.configurations(name))
    rows = []
    before: dict[str, Value] = {}
    for number, configuration in versions.items():
        when = (
            datetime.fromtimestamp(configuration.created_at_ms / 1000)
            .astimezone()
            .isoformat(sep=" ", timespec="seconds")
        )
        rows.append((number, when, _difference(before, configuration.values)))
        before = configuration.values

    cells = [[str(number), when, ", ".join(changes)] for number, when, changes in rows]
    document = [{"version": number, "when": when, "changed": changes} for number, when, changes in rows]
    output.write_listing(document, ("VERSION", "WHEN", "CHANGED"), cells, settings().output)


@config.command(short_help="Compare two versions.")
@click.argument("name", metavar="SERVICE")
@click.argument("first", type=click.IntRange(1))
@click.argument("second", type=click.IntRange(1), required=False)
@global_options
def diff(name: str, first: int, second: int | None) -> int:
    """Print how version SECOND, by default the running one, differs from version FIRST. Exit code 1 if they are
    equal.
    """
    lines = _difference(_version(name, first).values, _version(name, second).values)
    if settings().output is Mode.JSON:
        output.write_json(lines)
    else:
        for line in lines:
            output.write_line(visible(line))
    return Exit.OK if lines else Exit.ABSENT


def _difference(before: dict[str, Value], after: dict[str, Value]) -> list[str]:
    """`-NAME=VALUE` for what was removed, `+NAME=VALUE` for what is new."""
    lines = []
    for name in sorted({*before, *after}):
        old = before.get(name)
        new = after.get(name)
        if old == new:
            continue
        for sign, value in (("-", old), ("+", new)):
            if value is not None:
                lines.append(f"{sign}{name}={_SECRET if value.encrypted else value.value}")
    return lines


@config.command(short_help="Go back to an earlier version.")
@click.argument("name", metavar="SERVICE")
@click.argument("number", metavar="VERSION", type=click.IntRange(1))
@click.option("--detach", is_flag=True, help="Do not wait for the rollout.")
@global_options
def rollback(name: str, number: int, detach: bool) -> int:
    """Run a service with an earlier version of its settings again."""
    return report(name, with_deployments(lambda deployments: deployments.reconfigure(name, number)), detach)
