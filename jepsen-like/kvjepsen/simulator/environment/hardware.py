"""How long the healthy disks and links of a run take. Faults add to that."""

import random
from collections.abc import Mapping, Sequence
from itertools import combinations
from typing import Final, NamedTuple

from kvstore.testing import SimCluster

SYNC_MS: Final = (0.1, 10.0)
ROUND_TRIP_MS: Final = (0.2, 40.0)

_SHARE_OF_PLANS: Final = 0.85
_OUTLIER_CHANCE: Final = 0.25
_THREAD_DELAY_S_MAX: Final = 0.0002


class Hardware(NamedTuple):
    """The mean duration of a sync on each host, and of a round trip between each pair of hosts.

    A single sync or message differs from its mean by up to the fraction `jitter`.
    """

    sync_ms: Mapping[str, float]
    round_trip_ms: Mapping[tuple[str, str], float]
    jitter: float

    def install(self, cluster: SimCluster) -> None:
        """Give `cluster` these disks and links, before its nodes start."""
        cluster.sync_s.update({host: ms / 1_000 for host, ms in self.sync_ms.items()})
        cluster.sync_jitter = self.jitter
        cluster.disk_thread_delay_s_max = _THREAD_DELAY_S_MAX

        for pair, ms in self.round_trip_ms.items():
            one_way_s = ms / 2_000
            for link in (pair, pair[::-1]):
                cluster.network.link_delay_s[link] = (one_way_s * (1 - self.jitter), one_way_s * (1 + self.jitter))

    def lines(self) -> list[str]:
        """A description for the report of a run."""
        syncs = ", ".join(f"{host} {ms}" for host, ms in self.sync_ms.items())
        round_trips = ", ".join(f"{one}-{other} {ms}" for (one, other), ms in self.round_trip_ms.items())
        return [f"syncs in ms: {syncs}", f"round trips in ms: {round_trips}", f"jitter: {self.jitter:.0%}"]


def draw_hardware(seed: int, hosts: Sequence[str]) -> Hardware | None:
    """The hardware of most plans. The others keep the defaults of `SimCluster`."""
    rng = random.Random(f"{seed} hardware")
    if rng.random() > _SHARE_OF_PLANS:
        return None

    sync_ms = _draw_by_host(rng, hosts, *SYNC_MS)
    distance_ms = _draw_by_host(rng, hosts, *ROUND_TRIP_MS)
    round_trip_ms = {(one, other): max(distance_ms[one], distance_ms[other]) for one, other in combinations(hosts, 2)}
    return Hardware(sync_ms, round_trip_ms, jitter=rng.choice((0.1, 0.5, 0.9)))


def _draw_by_host(rng: random.Random, hosts: Sequence[str], lowest: float, highest: float) -> dict[str, float]:
    """A value that most hosts share, and another for each outlier. Every order of magnitude is equally likely."""

    def draw() -> float:
        return round(float(lowest * (highest / lowest) ** rng.random()), 2)

    usual = draw()
    return {host: draw() if rng.random() < _OUTLIER_CHANCE else usual for host in hosts}
