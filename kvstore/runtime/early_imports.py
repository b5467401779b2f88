"""Imports two libraries without the work that they do for features which a node does not use.

That work is a third of the time in which a node starts, and so of the outage after a restart of all nodes.
"""

import os
import sys
from importlib import import_module


def import_libraries() -> None:
    """Call before anything else imports them, and before any thread runs."""
    _import_structlog()
    _import_aiohttp()


def _import_structlog() -> None:
    """Hide rich from structlog, which would import it for coloured tracebacks."""
    if "rich" in sys.modules:
        return
    sys.modules["rich"] = None  # type: ignore[assignment]  # makes its import fail
    try:
        import_module("structlog")
    finally:
        del sys.modules["rich"]


def _import_aiohttp() -> None:
    """Hide the system's CA certificates from aiohttp, which parses them twice for a client that no node uses."""
    configured = os.environ.get("SSL_CERT_FILE")
    os.environ["SSL_CERT_FILE"] = os.devnull
    try:
        import_module("aiohttp")
    finally:
        if configured is None:
            del os.environ["SSL_CERT_FILE"]
        else:
            os.environ["SSL_CERT_FILE"] = configured
