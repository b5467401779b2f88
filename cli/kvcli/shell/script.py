"""A shell without a terminal: lines from a file or a pipe."""

import io
from collections.abc import Iterator
from typing import IO

from kvcli import limits, output
from kvcli.connection.client_pool import pooled_clients
from kvcli.connection.credentials import caching_passwords
from kvcli.exit_codes import Exit
from kvcli.shell.session import ExitShell, Session, here_document
from kvstore.util.text_files import NotText, without_mark


class BrokenScript(Exception):
    """A line exceeds the length limit, or the script ends within a here-document."""


def run_script(session: Session, source: IO[bytes]) -> int:
    """Run the lines of `source` and return the exit code of the first failure. It stops there unless `.continue on` is
    set.
    """
    lines = _lines(source)
    with pooled_clients(), caching_passwords():
        try:
            for number, line in lines:
                code = session.run(*_with_input(line, lines))
                session.note(code)
                if code and not session.keep_going:
                    output.message(f"line {number} failed with exit code {int(code)}; stopping.")
                    break
        except ExitShell:
            pass
        except (BrokenScript, NotText) as error:
            output.message(str(error) if isinstance(error, BrokenScript) else f"the script {error}")
            session.note(Exit.INVALID)
        except KeyboardInterrupt:
            return Exit.INTERRUPTED
    return session.failed


def _with_input(line: str, lines: Iterator[tuple[int, str]]) -> tuple[str, IO[bytes]]:
    """Split a line into its command and its here-document. Commands never read the script itself."""
    here = here_document(line)
    if here is None:
        return line, io.BytesIO()

    command, terminator = here
    body: list[str] = []
    for _, text in lines:
        if text.strip() == terminator:
            break
        body.append(text)
    else:
        raise BrokenScript(
            f"<<{terminator} is not terminated, so its command was not run: add a line with only {terminator}"
        )
    return command, io.BytesIO("".join(f"{text}\n" for text in body).encode("utf-8", "surrogateescape"))


def _lines(source: IO[bytes]) -> Iterator[tuple[int, str]]:
    number = 0
    while data := source.readline(limits.SHELL_LINE_BYTES_MAX + 1):
        number += 1
        if number == 1:
            data = without_mark(data)
        if len(data) > limits.SHELL_LINE_BYTES_MAX:
            raise BrokenScript(f"line {number} has more than {limits.SHELL_LINE_BYTES_MAX:,} bytes")
        yield number, data.decode("utf-8", "surrogateescape").rstrip("\r\n")
