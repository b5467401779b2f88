"""Clock faults, injected through `kvjepsen.programs.fault_agent`.

Wall clocks jump and drift. A monotonic clock never jumps while its process runs, but gets a new origin when its host
reboots. Until then all nodes share the monotonic clock of this machine.
"""

import asyncio
from abc import abstractmethod
from typing import Final

from kvjepsen.nemesis.fault import READY_S_MAX, EffectScope, FaultContext, Injection, ToggleFault
from kvjepsen.programs import fault_agent
from kvjepsen.run.capabilities import Requirement
from kvjepsen.run.observer import in_thread

_JUMP_MS_MAX: Final = 8_000
_SET_OFFSETS_MS: Final = (660_000, 6 * 3_600_000, 400 * 86_400_000)
_DRIFT_MAX: Final = 0.25
_UPTIMES_S: Final = (20.0, 3_600.0, 90 * 86_400.0)
_CORRECTED_AFTER_S: Final = (0.2, 1.4)


class _WallClockFault(ToggleFault):
    needs = frozenset({Requirement.PROCESSES, Requirement.FAULT_AGENT})
    effect_scope = EffectScope.NODES
    nodes_min = 1

    @abstractmethod
    def draw_skew(self, context: FaultContext) -> tuple[float, float]:
        """Choose a clock error, and return it as (offset in ms, rate)."""

    async def choose_targets(self, context: FaultContext) -> list[str]:
        return await context.leader_or_minority()

    async def start(self, context: FaultContext, injection: Injection) -> None:
        context.had_wrong_clocks = True
        offset_ms, rate = self.draw_skew(context)
        await self.skew(context, injection.nodes, offset_ms, rate)
        injection.clocks = "ahead" if offset_ms > 0 or rate > 1 else "behind"
        injection.detail = f"{offset_ms / 1_000:+.1f} s" if offset_ms else f"{rate - 1:+.0%}"
        injection.effects.append(f"the clock of {', '.join(injection.nodes)} was wrong")

    async def skew(self, context: FaultContext, names: list[str], offset_ms: float, rate: float) -> None:
        """Give the wall clocks of these nodes an offset and a rate."""
        await context.send_command(names, clock=[offset_ms, rate])

    async def stop(self, context: FaultContext, injection: Injection) -> None:
        await context.send_command(injection.nodes, clock=[0.0, 1.0])


class ClockJump(_WallClockFault):
    """Makes clocks jump forwards or backwards, then restores them."""

    name = "clock-jump"
    title = "the wall clock of some nodes jumps by up to 8 s, and back"

    def draw_skew(self, context: FaultContext) -> tuple[float, float]:
        return context.rng.uniform(0.1, 1) * _JUMP_MS_MAX * context.rng.choice((-1, 1)), 1.0


class ClockSet(_WallClockFault):
    """Sets a wrong time on one, several or all nodes, as a faulty time server would."""

    name = "clock-set"
    title = "the wall clock of one, several or all nodes jumps by minutes, hours or a year, and back"

    async def choose_targets(self, context: FaultContext) -> list[str]:
        return context.rng.sample(context.names, context.rng.randint(1, len(context.names)))

    def draw_skew(self, context: FaultContext) -> tuple[float, float]:
        return context.rng.choice(_SET_OFFSETS_MS) * context.rng.choice((-1, 1)), 1.0


class ClockDrift(_WallClockFault):
    """Makes clocks run too fast or too slow."""

    name = "clock-drift"
    title = "the wall clock of some nodes runs up to 25 % too fast or too slow"

    def draw_skew(self, context: FaultContext) -> tuple[float, float]:
        return 0.0, 1.0 + context.rng.uniform(0.2, 1) * _DRIFT_MAX * context.rng.choice((-1, 1))


class Reboot(ClockSet):
    """Simulates hosts that reboot with a wrong hardware clock, which a time server corrects a little later."""

    name = "reboot"
    title = "some or all nodes restart with a new monotonic clock and a wrong wall clock, later corrected"
    effect_scope = EffectScope.ANY
    kills_together = True

    async def skew(self, context: FaultContext, names: list[str], offset_ms: float, rate: float) -> None:
        """Kill the nodes, and set the clocks of their next start."""
        for name in names:
            await in_thread(context.cluster.kill, name)
            fault_agent.set_boot_clocks(context.cluster, name, offset_ms, context.rng.choice(_UPTIMES_S))

    async def stop(self, context: FaultContext, injection: Injection) -> None:
        for name in injection.nodes:
            await in_thread(context.cluster.start, name)
        await in_thread(context.cluster.wait_ready, injection.nodes, READY_S_MAX)
        await asyncio.sleep(context.rng.uniform(*_CORRECTED_AFTER_S))
        await super().stop(context, injection)
