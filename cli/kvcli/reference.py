"""Prints docs/reference/cli.md, from the commands, for `make generate`."""

import inspect
import re
import textwrap
from collections.abc import Iterator
from typing import Final

import click

from kvcli.catalog import COMMANDS
from kvcli.exit_codes import MEANINGS
from kvcli.help.examples import EXAMPLES
from kvcli.help.pages import CONTEXT, Group, common_options, own_options
from kvcli.help.shapes import ELSEWHERE, SHAPES, SHARED_FIELDS, WITHOUT
from kvcli.main import cli

_COLUMNS: Final = 140
_REPEATED_WORDS_MAX: Final = 8  # a repetition up to this length is easier to read than a link
_OBVIOUS_USAGES: Final = ("", " COMMAND [ARGS]...")  # these would only repeat the heading
_ONLY_WORDS: Final = re.compile(r"kv( \w[\w-]*)+")  # an example without options, paths or a comment

_Option = tuple[str, str]
"""How an option is written, and its description."""

_HEAD: Final = """# The command line

<!-- Made by `make generate` from the commands themselves; do not edit. -->

`kv help` lists the commands and topics, and `kv help put` explains one.

Every SECONDS also takes units: `500ms`, `90s`, `5m`, `1h30m`, `7d`. A prefix is written `--prefix P` or `P --prefix`;
`kv export` and `kv import`, whose argument is a file, take only the first form.

Data goes to standard output and messages to standard error. Colour and animation are used only on a terminal, and
not with `NO_COLOR`. An error says what happened, whether it took effect, which nodes are missing, and what to do:

```text
$ kv put greeting hello
kv: 2 of 3 voters cannot be reached (n2, n3); 2 are needed. Nothing was applied.
    no leader; n1 reaches 1 of 3 voters, and a majority is 2
    start n2, n3: kv cluster up n2 n3 --dir /srv/demo
    until then, requests at --level one are still served
```
"""

_JSON: Final = """## What programs may rely on

- The exit codes above.
- With `-o json`: one document on one line of standard output, UTF-8, for each thing that is printed. `kv watch`,
  `kv elect --listen`, `kv lease keep-alive`, `kv top` and `kv status --watch` print one for each event or frame.
- The fields below, in any order. Ignore new ones. Unknown or missing values are `null`.
- A key is `key` if it is UTF-8, else `key_base64`. A record always has `value_base64`, and also `value` if the value is
  UTF-8 text. Revisions, indices and ids are whole numbers. Units stand in
  the names: `_ms`, `_seconds`, `_s`, `_hz`, `_bytes`.
- If `kv` knows the shell commands that remove the cause of an error, then with `-o json` the last line of standard
  error is `{"advice": [COMMAND, ...]}`.
- Other messages on standard error, the modes simple and table, and help may change at any time.

The table lists fields with their nested objects and arrays: `{a, b: {c}, d: [{e}]}`. NAME stands for any name.

| command | document |
|---|---|
"""


def walk() -> Iterator[tuple[str, click.Command, click.Context]]:
    """The path (such as "lease grant"), command and help context of every command and group, `kv` itself first."""
    yield from _walk("", cli, click.Context(cli, info_name="kv", **CONTEXT))


def _walk(path: str, command: click.Command, ctx: click.Context) -> Iterator[tuple[str, click.Command, click.Context]]:
    yield path, command, ctx
    if isinstance(command, Group):
        for name in command.list_commands(ctx):
            subcommand = command.get_command(ctx, name)
            if subcommand is not None:
                subcontext = click.Context(subcommand, info_name=name, parent=ctx)
                yield from _walk(f"{path} {name}".strip(), subcommand, subcontext)


def page() -> str:
    """The whole page."""
    _, _, root = next(walk())
    parts = [_HEAD, *_common(root), *_exits(), *_shapes(), "## Commands\n"]

    current_group = ""
    described_at: dict[_Option, str] = {}
    for path, command, ctx in walk():
        if not path:  # `kv` itself
            continue
        if path in COMMANDS and COMMANDS[path].group != current_group:
            current_group = COMMANDS[path].group
            parts.append(f"### {current_group}\n")
        parts += _command(path, command, ctx, described_at)
    return "\n".join(parts).rstrip("\n") + "\n"


def _common(root: click.Context) -> Iterator[str]:
    yield "## Options of every command\n"
    yield (
        "Before the command's name or after it. The one nearest to the command wins; then the variable; then\n"
        "`KV_URL` and the [profile](configuration.md#for-clients) that `KV_CONFIG` names;\n"
        "then the default.\n"
    )
    yield "| option | meaning |\n|---|---|"
    yield "\n".join(f"| {_code(usage)} | {_cell(text)} |" for usage, text in common_options(root)) + "\n"


def _exits() -> Iterator[str]:
    yield "## Exit codes\n"
    yield "| code | meaning |\n|---|---|"
    yield "\n".join(f"| {int(code)} | {text} |" for code, text in MEANINGS.items()) + "\n"
    yield (
        "`kv lock` and `kv elect` pass on the code of the command that they run. `kv doctor`, `kv receipt` and\n"
        "`kv chaos` explain their codes in their own help.\n"
    )


def _shapes() -> Iterator[str]:
    documents = {path: _code(_abbreviated(shape)) for path, shape in (SHAPES | ELSEWHERE).items()}
    documents |= {path: f"none: {why}" for path, why in WITHOUT.items()}

    commands: dict[str, list[str]] = {}
    for path, document in documents.items():
        commands.setdefault(document, []).append(f"`kv {path}`")
    yield _JSON + "".join(f"| {', '.join(names)} | {document} |\n" for document, names in commands.items())
    yield "".join(f"- {name} stands for `{fields}`.\n" for name, fields in SHARED_FIELDS.items())


def _abbreviated(shape: str) -> str:
    for name, fields in SHARED_FIELDS.items():
        shape = shape.replace(fields, name)
    return shape


def _command(path: str, command: click.Command, ctx: click.Context, described_at: dict[_Option, str]) -> Iterator[str]:
    is_subcommand = " " in path
    level = "#####" if is_subcommand else "####"
    yield f"{level} kv {path}\n"

    formatter = ctx.make_formatter()
    command.format_usage(ctx, formatter)
    usage = " ".join(formatter.getvalue().split()).removeprefix("Usage: ").replace(" [OPTIONS]", "")
    usage_lines = [] if usage.removeprefix(f"kv {path}") in _OBVIOUS_USAGES else [f"# {usage}"]
    if lines := [*usage_lines, *_examples(path)]:
        yield "\n".join(["```sh", *lines, "```\n"])
    yield _text(command.help or "")

    options = [(flags, text) for flags, text in own_options(command, ctx) if not flags.startswith("-h")]
    if path == "serve":
        yield "Its flags are the settings of [configuration.md](configuration.md).\n"
    else:
        yield from _options(path, options, described_at)


def _examples(path: str) -> list[str]:
    """The examples of a command, without those that its subcommands repeat. Empty if they only fill in its usage."""
    below = {line for other, examples in EXAMPLES.items() if other.startswith(f"{path} ") for line, _ in examples}
    lines = [
        f"{line}  # {comment}" if comment else line for line, comment in EXAMPLES.get(path, ()) if line not in below
    ]
    return [] if all(_ONLY_WORDS.fullmatch(line) for line in lines) else lines


def _options(path: str, options: list[_Option], described_at: dict[_Option, str]) -> Iterator[str]:
    """The table of a command's options. Those that an earlier command describes become a link to it.

    `described_at` maps each option to the first command that has it, and is updated.
    """
    by_command: dict[str, list[_Option]] = {}
    for option in options:
        first_command = described_at.setdefault(option, path)
        by_command.setdefault(first_command, []).append(option)

    linked = {}
    for other, shared in by_command.items():
        repeated_words = sum(len(text.split()) for _, text in shared)
        if other != path and repeated_words > _REPEATED_WORDS_MAX:
            linked[other] = shared

    own = [(usage, text) for usage, text in options if described_at[usage, text] not in linked]
    if own:
        yield "| option | meaning |\n|---|---|"
        yield "".join(f"| {_code(usage)} | {_cell(text)} |\n" for usage, text in own)
    for other, shared in linked.items():
        long_flags = [re.findall(r"--[\w-]+", usage)[0] for usage, _ in shared]
        names = ", ".join(map(_code, long_flags))
        yield f"As for [kv {other}](#kv-{other.replace(' ', '-')}): {names}.\n"


def _text(text: str) -> str:
    r"""A help text as Markdown. Paragraphs are wrapped again; those that click's \b marks become code blocks."""
    parts = []
    for paragraph in inspect.cleandoc(text).split("\n\n"):
        if paragraph.startswith("\b"):
            parts.append("```text\n" + paragraph.removeprefix("\b\n") + "\n```")
        else:
            lines = textwrap.wrap(_escaped(" ".join(paragraph.split())), _COLUMNS, break_on_hyphens=False)
            parts.append("\n".join(lines))
    return "\n\n".join(parts) + "\n"


def _escaped(text: str) -> str:
    return re.sub(r"([<>*_|])", r"\\\1", text)


def _code(text: str) -> str:
    return f"`{text}`".replace("|", "\\|")


def _cell(text: str) -> str:
    return _escaped(text)


if __name__ == "__main__":
    print(page(), end="")
