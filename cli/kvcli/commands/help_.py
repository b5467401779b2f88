"""`kv help`: help on a command or a topic."""

from collections.abc import Callable
from typing import Final

import click

from kvcli import output
from kvcli.exit_codes import MEANINGS
from kvcli.help.pages import Command, Context, Group, command, common_options
from kvcli.help.usage_errors import suggest_command
from kvcli.parsing.setting_flags import notes_of


def _options(root: click.Context, formatter: click.HelpFormatter) -> None:
    formatter.write_text(
        "Every command takes these, before its name or after it. The one nearest to the command wins; then the "
        "variable; then KV_URL; then the table [client] of the TOML file that KV_CONFIG names; then the default. "
        "SECONDS also takes units, in every command: 500ms, 90s, 5m, 1h30m, 7d."
    )
    with formatter.section("Options of every command"):
        formatter.write_dl(common_options(root))


def _exit_codes(_root: click.Context, formatter: click.HelpFormatter) -> None:
    formatter.write_text("Scripts can rely on these exit codes.")
    with formatter.section("Exit codes"):
        formatter.write_dl([(str(int(code)), text) for code, text in MEANINGS.items()])


def _settings(_root: click.Context, formatter: click.HelpFormatter) -> None:
    from kvstore.config import SETTINGS

    formatter.write_text(
        "Each setting of 'kv serve' is a flag, a variable, or an entry in the [serve] table of the --config file. "
        "docs/reference/configuration.md in the repository has the same as a table."
    )
    for setting in SETTINGS:
        metavar = "" if setting.is_switch else f" {setting.kind}"
        with formatter.section(f"{setting.flag}{metavar}"):
            formatter.write_text(f"{setting.help} {notes_of(setting)}")


def _levels(_root: click.Context, formatter: click.HelpFormatter) -> None:
    formatter.write_text(
        "What a write waits for, and what a read may miss. See docs/concepts/levels.md in the repository."
    )
    with formatter.section("Writes"):
        formatter.write_dl(
            [
                ("one", "On the disk of the contacted node. Works while any node runs; prints a receipt."),
                ("quorum", "On the disks of a majority, and applied. The default. Survives any minority."),
                ("all", "On the disk of every voter. Works while all of them run."),
            ]
        )
    with formatter.section("Reads"):
        formatter.write_dl(
            [
                ("one", "The contacted node's data, possibly stale; no majority needed."),
                ("quorum", "Never stale. The default."),
                ("all", "As quorum, and sees every write that was acknowledged at level one."),
            ]
        )


def _outputs(_root: click.Context, formatter: click.HelpFormatter) -> None:
    formatter.write_text(
        "Data goes to standard output, messages to standard error. Colour is used only on a terminal, and not "
        "with NO_COLOR."
    )
    with formatter.section("Modes of -o"):
        formatter.write_dl(
            [
                ("simple", "Plain lines, for people and simple scripts. The default."),
                ("table", "A table with borders."),
                ("json", "One document per line, with the stable fields of docs/reference/cli.md in the repository."),
                ("raw", "Bytes exactly, nothing added."),
            ]
        )


TOPICS: Final[dict[str, tuple[str, Callable[[click.Context, click.HelpFormatter], None]]]] = {
    "options": ("Options of every command.", _options),
    "exit-codes": ("Exit codes.", _exit_codes),
    "settings": ("All settings of 'kv serve'.", _settings),
    "levels": ("The levels one, quorum and all.", _levels),
    "output": ("The output modes of -o.", _outputs),
}


class _Help(Command):
    """Lists its topics."""

    def write_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Topics"):
            formatter.write_dl([(name, text) for name, (text, _) in TOPICS.items()])
        super().write_options(ctx, formatter)


def _complete(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    root = ctx.find_root()
    typed_words = ctx.params.get("topic") or ()
    current: click.Command | None = root.command
    for name in typed_words:
        current = current.get_command(root, name) if isinstance(current, Group) else None
    subcommands = current.list_commands(root) if isinstance(current, Group) else []
    candidates = subcommands if typed_words else [*subcommands, *TOPICS]
    return [name for name in candidates if name.startswith(incomplete)]


@command("help", cls=_Help, short_help="Explain a command, options, settings, exit codes.")
@click.argument("topic", nargs=-1, shell_complete=_complete)
@click.pass_context
def help_(ctx: click.Context, topic: tuple[str, ...]) -> None:
    """Explain a command, as --help does, or one of the topics below."""
    root = ctx.find_root()
    if len(topic) == 1 and topic[0] in TOPICS:
        formatter = root.make_formatter()
        _, write_topic = TOPICS[topic[0]]
        write_topic(root, formatter)
        output.write_line(formatter.getvalue().rstrip("\n"))
        return

    # Descend to the command that `topic` names, such as ("cluster", "up").
    current = root.command
    context = root
    for name in topic:
        subcommands = current.list_commands(context) if isinstance(current, Group) else []
        subcommand = current.get_command(context, name) if isinstance(current, Group) else None
        if subcommand is None:
            suggestion = suggest_command(name, [*subcommands, *(TOPICS if context is root else ())])
            raise click.UsageError(f"There is no help on {' '.join(topic)!r}.{suggestion}")
        context = Context(subcommand, info_name=name, parent=context)
        current = subcommand
    output.write_line(context.get_help())
