"""Simulated clusters whose nodes encrypt their data at rest, each with its own keys, which rotate during the run."""

import random

import pytest

from kvjepsen.simulator.plan import make_schedule
from kvjepsen.simulator.run import Run
from kvstore.encryption.envelope import Vault
from kvstore.testing.cluster import silence_logs
from tests.support.store.vaults import ring

SEEDS = 2
MANY_SEEDS = 150
ROTATE_S = 0.7


def run(seed: int) -> tuple[str | None, set[int], dict[str, int]]:
    """Return the problem found (or None), the numbers of the keys that files used, and the run's counts."""
    silence_logs()
    running = Run(make_schedule(seed, members=True))
    cluster, rng = running.cluster, random.Random(f"keys {seed}")
    # One node stays unencrypted.
    for place, name in enumerate(cluster.names[1:], 1):
        entropy = random.Random(f"data keys {seed} {name}").randbytes
        cluster.vaults[name] = Vault(ring(10 * place, 10 * place + 1), entropy)
    seen: set[int] = set()

    def rotate() -> None:
        name = rng.choice(list(cluster.vaults))
        keys = cluster.vaults[name]
        keys.replace(ring(*keys.numbers, active=rng.choice([0, *keys.numbers])))
        process = cluster.processes.get(name)
        if process is not None and process.node is not None:
            process.node.renewal.on_key_rotated()
            seen.update(process.node.renewal.in_use())
        cluster.loop.call_later(ROTATE_S, rotate)

    cluster.loop.call_later(ROTATE_S, rotate)
    result = running.execute()
    return result.problem, seen, result.counts


@pytest.mark.parametrize("seeds", [range(SEEDS), pytest.param(range(SEEDS, MANY_SEEDS), marks=pytest.mark.long)])
def test_all_checks_pass_while_encryption_keys_rotate(seeds: range) -> None:
    keys: set[int] = set()
    done = 0
    for seed in seeds:
        problem, seen, counts = run(seed)
        assert problem is None, (seed, problem)
        keys |= seen
        done += counts["entries"]
    assert len(keys) > 4
    assert done > len(seeds) * 10
