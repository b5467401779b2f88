"""Client libraries, with a password and their default settings, outlast tokens, sessions and faults.

Each protocol's module has a function `start(deployment, request)`. It starts one application for each library, and
returns their functions `run_round(number)` by name. A round does some work on connections, watches and leases that the
application has had since its start, and raises if any of it fails. Rounds may fail only during a fault.
`start_reconnecting` does the same for libraries that reconnect, log in and subscribe again by themselves. Once one of
those has exited or repeated a write, all its later rounds fail.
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

    def recover(self, fault):
        """Run rounds until the future `fault` is done, and they succeed again."""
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
                if fault.done():
                    successes += 1


class Phases:
    """Takes all applications through one phase after the other."""

    def __init__(self, threads):
        self._threads = threads
        self._apps = {}

    def add(self, started):
        self._apps |= {library: Application(run_round) for library, run_round in started.items()}
        self.work("at the start", seconds=0)

    def work(self, name, seconds):
        self._run(name, lambda app: app.work(seconds))

    def survive(self, name, cause_fault):
        fault = self._threads.submit(cause_fault)
        self._run(name, lambda app: app.recover(fault))
        fault.result()

    def _run(self, name, action):
        running = {library: self._threads.submit(action, app) for library, app in self._apps.items()}
        errors = {library: future.exception(4 * PATIENCE_S) for library, future in running.items()}
        failures = [f"{library}, {name}: {error!r}" for library, error in errors.items() if error]
        assert not failures, "\n".join(failures)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_libraries_outlast_tokens_sessions_and_a_failover(protocol, steady_cluster, tmp_path, request):
    # The deployment ends first, which interrupts the rounds that still run.
    with ThreadPoolExecutor(64) as threads, Deployment(steady_cluster, tmp_path) as deployment:
        deployment.kv("auth", "enable")
        phases = Phases(threads)
        phases.add(PROTOCOLS[protocol].start(deployment, request))

        phases.work("while busy", SESSION_S + TOKEN_S)
        time.sleep(SESSION_S + TOKEN_S)
        phases.work("after being idle", TOKEN_S)
        phases.survive("during the failover", deployment.fail_over)
        phases.work("after the failover", 3 * TOKEN_S)


def test_libraries_outlast_changes_of_auth_and_partitions(steady_cluster, tmp_path, request):
    with ThreadPoolExecutor(64) as threads, Deployment(steady_cluster, tmp_path, proxy=True) as deployment:
        phases = Phases(threads)
        for protocol in PROTOCOLS.values():
            phases.add(protocol.start_reconnecting(deployment, request))

        phases.survive("while auth is enabled", lambda: deployment.kv("auth", "enable"))
        # Only now: etcdctl 3.4 never sends a token if auth was disabled at its start, also to etcd.
        phases.add(etcd_apps.start_reconnecting_etcdctl(deployment))
        phases.survive("while all tokens are revoked", lambda: deployment.kv("auth", "rotate", "--forget"))
        phases.survive("while its node is cut off", deployment.cut_off_survivor)
        phases.survive("without a quorum", deployment.lose_quorum)
