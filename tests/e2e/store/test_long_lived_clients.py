"""Client libraries, with a password and their default settings, outlast three lifetimes of tokens and sessions.

Each protocol's module has a function `start(deployment, request)`. It starts one application for each library, and
returns their functions `run_round(number)` by name. A round does some work on connections, watches and leases that the
application has had since its start, and raises if any of it fails. Rounds may fail only during the failover.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from tests.support.programs.long_lived import etcd_apps, http_apps, redis_apps
from tests.support.programs.long_lived.deployment import SESSION_S, TOKEN_S, Deployment
from tests.support.steady import PATIENCE_S

pytestmark = pytest.mark.long

PROTOCOLS = {"etcd": etcd_apps, "http": http_apps, "redis": redis_apps}
PAUSE_S = 0.5
ROUNDS_TO_RECOVER = 10
"""A library has recovered after this many successful rounds in a row: each pooled connection may fail once."""


class Application:
    def __init__(self, run_round):
        self._run_round = run_round
        self._numbers = count(1)

    def _next_round(self):
        time.sleep(PAUSE_S)
        self._run_round(next(self._numbers))

    def work(self, seconds):
        """Run rounds for `seconds`, and at least one."""
        end = time.monotonic() + seconds
        self._next_round()
        while time.monotonic() < end:
            self._next_round()

    def recover(self, failover):
        """Run rounds until the future `failover` is done, and they succeed again."""
        deadline = time.monotonic() + 2 * PATIENCE_S
        successes = 0
        while successes < ROUNDS_TO_RECOVER:
            try:
                self._next_round()
            except Exception:
                if time.monotonic() > deadline:
                    raise
                successes = 0
            else:
                if failover.done():
                    successes += 1


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_libraries_outlast_tokens_sessions_and_a_failover(protocol, steady_cluster, tmp_path, request):
    # The deployment ends first, which interrupts the rounds that still run.
    with ThreadPoolExecutor(64) as threads, Deployment(steady_cluster, tmp_path) as deployment:
        started = PROTOCOLS[protocol].start(deployment, request)
        apps = {library: Application(run_round) for library, run_round in started.items()}

        def run_phase(name, action):
            running = {library: threads.submit(action, app) for library, app in apps.items()}
            errors = {library: future.exception(4 * PATIENCE_S) for library, future in running.items()}
            failures = [f"{library}, {name}: {error!r}" for library, error in errors.items() if error]
            assert not failures, "\n".join(failures)

        run_phase("at the start", lambda app: app.work(0))
        run_phase("while busy", lambda app: app.work(SESSION_S + TOKEN_S))
        time.sleep(SESSION_S + TOKEN_S)
        run_phase("after being idle", lambda app: app.work(TOKEN_S))
        failover = threads.submit(deployment.fail_over)
        run_phase("during the failover", lambda app: app.recover(failover))
        failover.result()
        run_phase("after the failover", lambda app: app.work(3 * TOKEN_S))
