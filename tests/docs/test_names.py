"""The commands, options, routes, variables and metrics that the pages mention exist."""

import re
import shlex
from collections.abc import Iterator

import click
import pytest

from kvcli.main import cli
from kvfleet.agent.api import ROUTES as AGENT_ROUTES
from kvfleet.agent.deploy_api import ROUTES as DEPLOYMENT_ROUTES
from kvstore.config import SETTINGS
from kvstore.config.loading import FILE_ENV
from kvstore.http.routes import ROUTES
from kvstore.telemetry.metric_table import ROWS
from tests.support.pages import blocks, names, prose, read

SHELLS = {"sh", "console"}
# Where a command ends and another one may begin.
SEPARATOR = re.compile(r"&&|\|\||[;|&()`]|\$\(")
VARIABLE = r"\b_?KV_[A-Z_]+\b"
# Fixtures whose names look like metrics.
FIXTURES = {"kv_store", "kv_session_cluster", "kv_cluster"}
CONTEXT = click.Context(cli, info_name="kv")
PLACEHOLDER = re.compile(r"[A-Z_]{2,}|[A-Z]|\.\.\.|<.*>|…")


def code_spans(page: str) -> list[str]:
    """The inline code spans."""
    return [span.replace("\n", " ") for span in re.findall(r"`([^`]+)`", prose(page))]


def commands(page: str) -> Iterator[str]:
    """Every `kv` command line on a page."""
    lines = [line for block in blocks(page) if block.language in SHELLS for line in block.text.splitlines()]
    for text in [*lines, *code_spans(page)]:
        for part in SEPARATOR.split(re.sub(r"'[^']*'", "QUOTED", text)):
            words = part.strip().removeprefix("$ ").removeprefix("nice ")
            if words == "kv" or words.startswith("kv "):
                yield words


def find_unknown_argument(command: str) -> str | None:
    """A message that names the first subcommand or option of `command` that does not exist; None if all exist."""
    found: click.Command = cli
    words = shlex.split(command, comments=True)[1:]
    while words:
        word = words.pop(0)
        if word == "--":
            return None
        if found.name == "deploy" and word.startswith("-") and word not in ("-h", "--help"):
            found = found.commands["new"]  # this word may be left out

        if word.startswith("-") and not re.fullmatch(r"-\d*", word):
            name, _, inline_value = word.partition("=")
            options = [each for each in found.get_params(CONTEXT) if name in (*each.opts, *each.secondary_opts)]
            if not options:
                return f"{found.name} has no {name}"
            takes_value = isinstance(options[0], click.Option) and not options[0].is_flag and not options[0].count
            if takes_value and not inline_value and words:
                words.pop(0)
        elif isinstance(found, click.Group) and not PLACEHOLDER.fullmatch(word):
            subcommand = found.get_command(CONTEXT, word)
            if subcommand is None:
                return f"{found.name} has no {word}"
            found = subcommand
    return None


@pytest.mark.parametrize("page", names())
def test_mentioned_commands_exist(page: str) -> None:
    unknown = [f"{command}: {why}" for command in commands(page) if (why := find_unknown_argument(command))]
    assert unknown == []


def test_unknown_commands_and_options_are_detected() -> None:
    assert find_unknown_argument("kv put a b --level all") is None
    assert find_unknown_argument("kv chaos run --nodes 3 -- x") is None
    assert find_unknown_argument("kv putt a b") == "cli has no putt"
    assert find_unknown_argument("kv cluster up --nods 3") == "up has no --nods"
    assert find_unknown_argument("kv -o json status") is None
    assert (find_unknown_argument("kv deploy -f a"), find_unknown_argument("kv deploy -x")) == (None, "new has no -x")


def every_command(found: click.Command = cli) -> Iterator[click.Command]:
    yield found
    if isinstance(found, click.Group):
        for name in found.list_commands(CONTEXT):
            yield from every_command(found.get_command(CONTEXT, name))


def is_route(path: str) -> bool:
    """Whether a path belongs to a route. Its parameters may be placeholders or example values."""
    for known in (*(route.path for route in ROUTES), *(path for _, path, _ in (*AGENT_ROUTES, *DEPLOYMENT_ROUTES))):
        pattern = re.sub(r"\\\{\w+\\\}", r"(?:\\{\\w+\\}|[^/]+)", re.escape(known))
        if known.endswith(("{key}", "{path}")):
            pattern = pattern.removesuffix("[^/]+)") + ".+)"
        if re.fullmatch(pattern, path):
            return True
    return False


@pytest.mark.parametrize("page", names())
def test_mentioned_routes_exist(page: str) -> None:
    text = read(page)
    named = re.findall(r"\b(GET|PUT|POST|DELETE|HEAD) (/[\w/{}.~%-]*)", text)
    named += [("", path) for path in re.findall(r"(?<![\w.])(/v1/[\w/{}.~%-]+)", text)]
    unknown = sorted({path for _, path in named if not is_route(path.rstrip("./") or "/")})
    assert unknown == []

    methods = {(route.method, route.path) for route in ROUTES}
    exact = [(method, path) for method, path in named if method and any(path == known for _, known in methods)]
    assert [each for each in exact if each not in methods] == []


def test_mentioned_variables_exist() -> None:
    known = {setting.env for setting in SETTINGS} | {FILE_ENV, "KV_GOLDEN"}  # the last is read by the tests
    for command in every_command():
        options = [each.help or "" for each in command.params if isinstance(each, click.Option)]
        known.update(re.findall(VARIABLE, " ".join([command.get_help(CONTEXT), *options])))
    assert [(page, name) for page in names() for name in re.findall(VARIABLE, read(page)) if name not in known] == []


@pytest.mark.parametrize("page", names())
def test_mentioned_metrics_are_exported(page: str) -> None:
    named = set(re.findall(r"`(kv_[a-z0-9_]+|request_[a-z0-9_]+_(?:total|seconds))(?:\{[^}`]*\})?`", read(page)))
    named = {re.sub(r"_(bucket|sum|count)$", "", name) for name in named}
    settings = {setting.name for setting in SETTINGS}
    assert sorted(named - set(ROWS) - settings - FIXTURES) == []
