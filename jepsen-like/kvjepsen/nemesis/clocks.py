"""Clock faults, injected through `kvjepsen.programs.fault_agent`.

Wall clocks jump and drift. A monotonic clock never jumps while its process runs, but gets a new origin when its host
reboots. Until then all nodes share the monotonic clock of this machine.
"""

from abc import abstractmethod
from typing import Final

from kvjepsen.nemesis.fault import READY_S_MAX, Field, Sign, Struck, Toggle
from kvjepsen.programs import fault_agent
from kvjepsen.run.capabilities import Need

_JUMP_MS_MAX: Final = 8_000
_SET_OFFSETS_MS: Final = (660_000, 6 * 3_600_000, 400 * 86_400_000)
_DRIFT_MAX: Final = 0.25
_UPTIMES_S: Final = (20.0, 3_600.0, 90 * 86_400.0)


class _WallClockFault(Toggle):
    needs = frozenset({Need.PROCESSES, Need.ORDERS})
    sign = Sign.NODES
    nodes_min = 1

    @abstractmethod
    def draw_skew(self, field: Field) -> tuple[float, float]:
        """Return the clock's offset in ms and its rate."""

    async def victims(self, field: Field) -> list[str]:
        return await field.leader_or_minority()

    async def start(self, field: Field, struck: Struck) -> None:
        offset_ms, rate = self.draw_skew(field)
        await self.skew(field, struck.nodes, offset_ms, rate)
        struck.detail = f"{offset_ms / 1_000:+.1f} s" if offset_ms else f"{rate - 1:+.0%}"
        struck.effects.append(f"the clock of {', '.join(struck.nodes)} was wrong")

    async def skew(self, field: Field, names: list[str], offset_ms: float, rate: float) -> None:
        """Give the wall clocks of these nodes an offset and a rate."""
        await field.order(names, clock=[offset_ms, rate])

    async def stop(self, field: Field, struck: Struck) -> None:
        await field.order(struck.nodes, clock=[0.0, 1.0])


class ClockJump(_WallClockFault):
    """Makes clocks jump forwards or backwards, then restores them."""

    name = "clock-jump"
    title = "the wall clock of some nodes jumps by up to 8 s, and back"

    def draw_skew(self, field: Field) -> tuple[float, float]:
        return field.rng.uniform(0.1, 1) * _JUMP_MS_MAX * field.rng.choice((-1, 1)), 1.0


class ClockSet(_WallClockFault):
    """Simulates a bad time server that one, several or all nodes use."""

    name = "clock-set"
    title = "the wall clock of one, several or all nodes jumps by minutes, hours or a year, and back"

    async def victims(self, field: Field) -> list[str]:
        return field.rng.sample(field.names, field.rng.randint(1, len(field.names)))

    def draw_skew(self, field: Field) -> tuple[float, float]:
        return field.rng.choice(_SET_OFFSETS_MS) * field.rng.choice((-1, 1)), 1.0


class ClockDrift(_WallClockFault):
    """Makes clocks run too fast or too slow."""

    name = "clock-drift"
    title = "the wall clock of some nodes runs up to 25 % too fast or too slow"

    def draw_skew(self, field: Field) -> tuple[float, float]:
        return 0.0, 1.0 + field.rng.uniform(0.2, 1) * _DRIFT_MAX * field.rng.choice((-1, 1))


class Reboot(ClockSet):
    """Simulates hosts that reboot with a wrong hardware clock, which a time server corrects a little later."""

    name = "reboot"
    title = (
        "some or all nodes restart with a new monotonic clock and a wrong wall clock, later corrected"
    )
    sign = Sign.ANY

    async def skew(self, field: Field, names: list[str], offset_ms: float, rate: float) -> None:
        cluster = field.cluster
        for name in names:
            await field.blocking(cluster.kill, name)
            fault_agent.set_boot_clocks(cluster, name, offset_ms, field.rng.choice(_UPTIMES_S))
        for name in names:
            await field.blocking(cluster.start, name)
        await field.blocking(cluster.wait_ready, names, READY_S_MAX)
