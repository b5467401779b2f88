"""Fixtures for every tier."""

import asyncio
import gc
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import hypothesis
import pytest
import structlog

from kvstore import limits
from kvstore.runtime import protocols
from tests.support.plugins.stall_proof_loop import StallProofLoop

pytest_plugins = ["kvcluster.pytest_plugin", "tests.support.plugins.early_failures", "tests.support.plugins.stalls"]

# grpcio's fork handlers start threads in the child, which sometimes abort it before exec. No child here uses grpcio.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

# In these folders clients and servers share the test's event loop.
IN_PROCESS = [Path(__file__).parent / tier for tier in ("unit", "property", "integration")]


def pytest_asyncio_loop_factories(item: pytest.Item):
    in_process = any(map(item.path.is_relative_to, IN_PROCESS)) and not item.get_closest_marker("long")
    return {"loop": StallProofLoop if in_process else asyncio.new_event_loop}


def pytest_configure(config: pytest.Config) -> None:
    """The workers of pytest-xdist ignore SIGINT, and so would what is started by them."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # Tests count requests and refusals. On a slow machine a client's request for the member list would be among them.
    limits.DISCOVERY_S_MIN = 3600.0
    # A stall of the machine is no failure. The tests of every change repeat their examples; other runs draw new ones.
    hypothesis.settings.register_profile(
        "kvstore",
        deadline=None,
        suppress_health_check=[hypothesis.HealthCheck.too_slow],
        derandomize="not long" in config.option.markexpr,
    )
    hypothesis.settings.load_profile("kvstore")
    gc.disable()  # what is loaded stays


def pytest_collection_finish() -> None:
    """The thousands of tests stay, too: the collector need not walk over them again and again."""
    gc.freeze()
    gc.enable()
    protocols.tune_garbage_collector()


def plain_logs() -> None:
    """As structlog has them by itself, but that tracebacks are not drawn with rich: that can take most of a test."""
    structlog.reset_defaults()
    *others, _ = structlog.get_config()["processors"]
    plain = structlog.dev.ConsoleRenderer(colors=False, exception_formatter=structlog.dev.plain_traceback)
    structlog.configure(processors=[*others, plain])


@pytest.fixture(autouse=True)
def _logs_as_they_were() -> Iterator[None]:
    """What one test has silenced (kvstore.testing.silence_logs) the next may look at."""
    plain_logs()
    yield
    structlog.reset_defaults()
