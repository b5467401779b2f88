"""Failover of go-redis, node-redis, Jedis and Sidekiq with the settings of the guide: kvstore and Redis in one run.

    python -m tests.bench.sentinel_clients DIR [--rounds 5]

The libraries are installed into DIR. The systems, the faults and the gap are those of `tests.bench.sentinel`. Each
library sends ten jobs a second.
"""

import argparse
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from redis.sentinel import Sentinel

from kvcluster.topology import HOST
from tests.bench.sentinel import OPTIONS, STEADY_S, System, kvstore, redis_with_sentinels
from tests.bench.support import markdown
from tests.support.programs.sentinel_fleet import (
    OTHER_LANGUAGES,
    OtherLanguageApplication,
    WorkerFleet,
    install_other_languages,
)

DOWN_AFTER_MS = 1_000


def run_round(system: System, fault: str, fleet: WorkerFleet) -> dict[str, float]:
    """Injects one fault. Returns the gap of each library in seconds."""
    system.wait_healthy()
    fleet.wait_until_resumed(time.monotonic() + STEADY_S)
    sentinel = Sentinel([(HOST, port) for port in system.sentinels], sentinel_kwargs=OPTIONS)
    machine = system.servers.index(sentinel.discover_master("mymaster")[1])

    inject, heal = system.faults[fault]
    inject(machine)
    try:
        return dict(fleet.wait_until_resumed(time.monotonic()))
    finally:
        heal(machine)


def measure(system: System, faults: list[str], rounds: int, programs: Path, folder: Path) -> None:
    """Prints a row for each fault."""
    settings = {"REDIS_NODES": ",".join(f"{HOST}:{port}" for port in system.sentinels)}
    system.wait_healthy()
    with ExitStack() as stack:
        fleet = WorkerFleet({})
        for library in OTHER_LANGUAGES:
            app = OtherLanguageApplication(library, programs, settings, folder / f"{system.name}-{library}")
            fleet.apps[library] = stack.enter_context(closing(app))
            app.produce(1_000_000, 0.1)

        for fault in faults:
            gaps = [run_round(system, fault, fleet) for _ in range(rounds)]
            cells = [markdown.median_and_range([gap[library] for gap in gaps], digits=1) for library in OTHER_LANGUAGES]
            print(f"| {fault} | {system.name} | {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("libraries", type=Path, metavar="DIR")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--faults", nargs="+", choices=("kill", "freeze"), default=["kill", "freeze"])
    options = parser.parse_args()
    programs = install_other_languages(options.libraries.resolve())
    if programs is None:
        parser.error("the libraries could not be installed")

    print(f"| fault | system | {' | '.join(OTHER_LANGUAGES)} |\n|---|---|{'---:|' * len(OTHER_LANGUAGES)}")
    with tempfile.TemporaryDirectory() as name:
        for started in (kvstore(Path(name)), redis_with_sentinels(Path(name), DOWN_AFTER_MS)):
            with started as system:
                measure(system, options.faults, options.rounds, programs, Path(name))


if __name__ == "__main__":
    main()
