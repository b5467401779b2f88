"""Logging setup. structlog writes to stderr: readable lines on a terminal, JSON lines elsewhere.

The standard library's loggers, which aiohttp and asyncio use, share the handler, so that there is only one format.
"""

import logging
import os
import re
import stat
import sys
from typing import Any, Final, Literal, TextIO

import structlog

from kvstore.telemetry.log_writer import DroppingHandler

# Logged text must not control a terminal. Only line ends, tabs and the renderer's colours are kept.
_CONTROLS: Final = re.compile(r"[\x00-\x08\x0b-\x1a\x1c-\x1f\x7f-\x9f]|\x1b(?!\[[0-9;]*m)")

LogFormat = Literal["auto", "json", "console"]


def set_up(*, level: str = "info", format: LogFormat = "auto", stream: TextIO | None = None) -> None:
    """Sends every log of this process to `stream` (stderr). "auto" is console on a terminal and JSON off it.

    Raises ValueError for a level that `logging` does not know.
    """
    out = sys.stderr if stream is None else stream
    is_console = format == "console" or (format == "auto" and out.isatty())
    common_processors: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.stdlib.add_log_level,
        structlog.stdlib.add_logger_name,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    renderers: list[structlog.typing.Processor]
    if is_console:
        renderers = [structlog.dev.ConsoleRenderer(colors=out.isatty()), _visible]
    else:
        renderers = [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]

    handler = _handler(out)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=common_processors,
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *renderers],
        )
    )
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())

    structlog.configure(
        processors=[
            structlog.stdlib.filter_by_level,
            *common_processors,
            structlog.stdlib.PositionalArgumentsFormatter(),
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
        cache_logger_on_first_use=False,
    )


def _handler(out: TextIO) -> logging.Handler:
    """A file is written directly, so that it is complete after a kill. Anything else has a reader, which may hang."""
    try:
        descriptor = out.fileno()
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            log = structlog.get_logger("kvstore.log")
            return DroppingHandler(descriptor, lambda count: log.warning("log_lines_dropped", count=count))
    except OSError, ValueError:
        pass  # a stream in memory
    return logging.StreamHandler(out)


def dropped_lines() -> int:
    """The number of log lines that this process has dropped."""
    return sum(
        handler.dropped_total for handler in logging.getLogger().handlers if isinstance(handler, DroppingHandler)
    )


def _visible(_logger: Any, _method: str, line: Any) -> str:
    """Replace the control characters in a rendered line by escape sequences."""
    return _CONTROLS.sub(lambda match: match[0].encode("unicode_escape").decode(), str(line))
