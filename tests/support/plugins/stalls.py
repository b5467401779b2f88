"""`pytest --stalls`: event loops stall at random, as on a busy machine, which exposes races in tests.

A stall lets timers fire between any two steps of an exchange. A test that polls for one state and then relies on
another, which normally follows at once, fails often with stalls and rarely without. Stalls cost no CPU.
"""

import asyncio
import random
import time

import pytest

from tests.support.plugins.stall_proof_loop import StallProofUvloop

SHORT_S, LONG_S = 0.021, 0.6  # longer than a polling interval; longer than a short timeout
BUDGET_S = 1.5  # for each test


class Stalls:
    def __init__(self) -> None:
        self._random = random.Random()  # tests may seed the global one
        self._left_s = 0.0
        self._chance = 0.0

    def reset(self) -> None:
        """Renew the time budget for stalls, and choose how frequent they are.

        Frequent stalls use up the budget early in a test; rare ones are spread over all of it.
        """
        self._left_s = BUDGET_S
        self._chance = self._random.choice((0.5, 0.2, 0.05))

    def maybe_stall(self) -> None:
        if self._left_s > 0 and self._random.random() < self._chance:
            seconds = LONG_S if self._random.random() < 0.02 else SHORT_S
            self._left_s -= seconds
            time.sleep(seconds)

    def _with_stalls(self, step):
        def stall_and_step(loop: asyncio.AbstractEventLoop) -> None:
            self.maybe_stall()
            step(loop)

        return stall_and_step

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self):
        self.reset()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(asyncio.SelectorEventLoop, "_run_once", self._with_stalls(asyncio.BaseEventLoop._run_once))
            patch.setattr(StallProofUvloop, "tick", self._with_stalls(StallProofUvloop.tick))
            return (yield)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stalls", action="store_true", help="stall event loops at random, to expose races in tests")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--stalls"):
        config.pluginmanager.register(Stalls())
