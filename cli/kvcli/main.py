"""The entry point of `kv`: the one place where errors become messages and exit codes."""

import importlib
import json
import os
import sys
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import click

from kvcli import output
from kvcli.catalog import COMMANDS
from kvcli.connection.client_pool import current_pool
from kvcli.display.standard_streams import open_closed
from kvcli.exit_codes import Exit, exit_code, explain, explain_interrupt
from kvcli.help.examples import EXAMPLES
from kvcli.help.pages import COMMON_OPTIONS_HINT, CONTEXT, RUNNING_COMMAND, Group, write_examples
from kvcli.help.usage_errors import reworded, show_usage
from kvcli.options import global_options, output_mode, settings
from kvcli.process import stop_signals
from kvcluster.advice import advice_of
from kvstore import __version__
from kvstore.errors import CannotConnect, KvError, LocalError

# Shells ask for completions through this variable: eval "$(_KV_COMPLETE=bash_source kv)".
_COMPLETE: Final = "_KV_COMPLETE"


class Root(Group):
    """The top-level group. Commands are imported on demand and listed by topic."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        entry = COMMANDS.get(cmd_name)
        if entry is None:
            return None
        module, _, name = entry.where.partition(":")
        command: click.Command = getattr(importlib.import_module(module), name)
        return command

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """This page fills a screen, so the hint at the options shares a paragraph with the description."""
        self.format_usage(ctx, formatter)
        write_examples(EXAMPLES[""], formatter)
        formatter.write_paragraph()
        formatter.write_text(self.help or "")
        formatter.write_text(COMMON_OPTIONS_HINT)
        self.write_options(ctx, formatter)

    def write_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        groups: dict[str, list[tuple[str, str]]] = {}
        for name, entry in COMMANDS.items():
            if not entry.brief:
                groups.setdefault(entry.group, []).append((name, entry.help))
        for title, rows in groups.items():
            if brief := [name for name, entry in COMMANDS.items() if entry.brief and entry.group == title]:
                rows.append(("...", f"Also: {', '.join(brief)}."))

        # The titles stand in a column on the left. If that is too wide, they become headings.
        lines = [
            f"  {'' if index else title:9}  {name:10}  {text}"
            for title, rows in groups.items()
            for index, (name, text) in enumerate(rows)
        ]
        if max(map(len, lines)) <= formatter.width + 2:  # the formatter's width leaves a margin of two columns
            formatter.write_paragraph()
            formatter.write("".join(f"{line}\n" for line in lines))
            return
        for title, rows in groups.items():
            with formatter.section(title):
                formatter.write_dl(rows)


def _version(ctx: click.Context, _param: click.Parameter, is_requested: bool) -> None:
    if is_requested and not ctx.resilient_parsing:
        output.write_line(f"kv {__version__}")
        ctx.exit()


@click.group(cls=Root, context_settings=CONTEXT)
@global_options
@click.option(
    "--version", is_flag=True, expose_value=False, is_eager=True, callback=_version, help="Show the version and exit."
)
def cli() -> None:
    """Client, server and test harness of kvstore, a replicated key-value store."""


def run(arguments: Sequence[str], **context: Any) -> int:
    """Run one command, and return its exit code. `context` goes to its click.Context."""
    try:
        code = _run(arguments, context)
    except BrokenPipeError:
        output.abandon_stdout()
        return Exit.READER_GONE

    try:
        output.flush()
    except OSError as error:
        if code != Exit.OK:
            return code
        if isinstance(error, BrokenPipeError):
            return Exit.READER_GONE
        output.message(f"{error.filename}: {error.strerror}")
        return Exit.INTERNAL
    return code


def _run(arguments: Sequence[str], context: Mapping[str, Any]) -> int:
    root: click.Context | None = None
    try:
        # click's main() would turn a broken pipe into exit code 1, which means "key not found" here.
        if instruction := os.environ.get(_COMPLETE):
            from click.shell_completion import shell_complete

            from kvcli.help import bash

            bash.register()
            return shell_complete(cli, {}, "kv", _COMPLETE, instruction)

        root = cli.make_context("kv", list(arguments), **context)
        result = _dispatch(root)
    except click.exceptions.Exit as ended:
        return ended.exit_code
    except click.UsageError as usage_error:
        show_usage(reworded(usage_error, arguments), in_shell=current_pool() is not None)
        _show_advice(usage_error, root)
        return Exit.USAGE
    except click.ClickException as failed:
        output.write_stderr(f"Error: {failed.format_message()}")
        return failed.exit_code
    except (click.Abort, KeyboardInterrupt) as interrupt:
        output.message(explain_interrupt(interrupt, root.meta.get(RUNNING_COMMAND, "") if root else ""))
        _show_advice(interrupt, root)
        return Exit.INTERRUPTED
    except (KvError, LocalError) as error:
        output.message(explain(error))
        _show_advice(error, root)
        return exit_code(error)
    except BrokenPipeError:
        raise
    except OSError as failed:
        output.message(f"{failed.filename}: {failed.strerror}" if failed.filename else str(failed))
        return Exit.INTERNAL
    except Exception:
        # A bug must not exit with Python's code 1, which means "key not found" here.
        output.message(f"internal error. Please report it with this traceback:\n{traceback.format_exc()}")
        return Exit.INTERNAL
    return result if isinstance(result, int) else Exit.OK


def _show_advice(error: BaseException, root: click.Context | None) -> None:
    """Print the advice below the message. In JSON mode, its commands follow as a document, also on standard error."""
    advice = advice_of(error)
    for line in advice:
        output.continued(str(line))

    commands = [command for line in advice for command in line.commands]
    if commands and root is not None:
        with root.scope(cleanup=False), suppress(click.UsageError):
            if output_mode() is output.Mode.JSON:
                output.write_stderr(json.dumps({"advice": commands}))


def _dispatch(context: click.Context) -> Any:
    with context:
        try:
            return cli.invoke(context)
        except CannotConnect as error:
            # The options are only available inside the context.
            from kvcli.help.connection_help import advise_on_connecting

            advise_on_connecting(error, settings().endpoints)
            raise
        except ModuleNotFoundError as error:
            if (error.name or "").partition(".")[0] != "kvfleet":
                raise
            raise LocalError("this command needs the platform for services (kvfleet), which is not installed") from None


def main() -> None:
    """The console script."""
    open_closed()
    if sys.argv[1:2] == ["serve"]:
        stop_signals.exit_at_once()
    else:
        stop_signals.interrupt_on_sigterm()
    sys.exit(run(sys.argv[1:]))


if __name__ == "__main__":
    main()
