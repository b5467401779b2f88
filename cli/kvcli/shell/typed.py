"""The interactive shell. This is the only module that imports prompt_toolkit."""

import asyncio
from collections.abc import Iterable
from typing import Any

from kvcli import output
from kvcli.connection.client_pool import pooled_clients
from kvcli.connection.credentials import caching_passwords
from kvcli.exit_codes import Exit
from kvcli.help.usage_errors import needs
from kvcli.shell import history
from kvcli.shell.session import ExitShell, Session, as_typed, complete
from kvstore.errors import LocalError

try:
    from prompt_toolkit import PromptSession
    from prompt_toolkit.completion import CompleteEvent, Completer, Completion, ThreadedCompleter
    from prompt_toolkit.document import Document
    from prompt_toolkit.history import FileHistory, History, InMemoryHistory
    from prompt_toolkit.output.color_depth import ColorDepth
except ImportError as missing:
    raise LocalError(
        f"{needs('kv shell on a terminal', 'prompt-toolkit')}. "
        "Without it, lines can be piped in: kv shell < commands.txt"
    ) from missing


class _Words(Completer):
    def __init__(self, session: Session) -> None:
        self._session = session

    def get_completions(self, document: Document, complete_event: CompleteEvent) -> Iterable[Completion]:
        line = document.text_before_cursor
        incomplete, items = complete(self._session, line)
        # A completion replaces the last word as it was typed, with its quotes.
        start = -len(line.split()[-1]) if incomplete else 0
        for item in items:
            yield Completion(as_typed(str(item.value)), start, display=str(item.value), display_meta=item.help or "")


class _History(FileHistory):
    def store_string(self, string: str) -> None:
        if history.worth_keeping(string):
            super().store_string(string)


def run_typed(session: Session) -> int:
    """Prompt for lines and run them until the user exits. The exit code is always 0."""
    prompts: PromptSession[str] = PromptSession(
        history=_history(),
        completer=ThreadedCompleter(_Words(session)),
        complete_while_typing=False,
        color_depth=ColorDepth.DEPTH_1_BIT if output.colourless() else None,
    )
    output.message("type commands without 'kv'. See 'help' and '.help'; Ctrl-D exits.")

    with pooled_clients() as pool, caching_passwords():
        while True:
            try:
                line = pool.runner.run(_prompt(prompts, session))
                if line is None:
                    return Exit.OK
                session.run(line)
            except KeyboardInterrupt:
                continue
            except ExitShell:
                return Exit.OK


async def _prompt(prompts: PromptSession[str], session: Session) -> str | None:
    try:
        return await prompts.prompt_async("kv> " if session.level is None else f"kv {session.level}> ")
    except EOFError:
        return None
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None


def _history() -> History:
    file = history.path()
    try:
        history.prepare(file)
    except OSError as error:
        output.message(f"no history: {file}: {error.strerror}")
        return InMemoryHistory()
    return _History(str(file))


__all__: list[Any] = ["run_typed"]
