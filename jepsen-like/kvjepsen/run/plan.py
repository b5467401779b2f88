"""The plan of a run: nodes, workloads, faults, duration and seed. It comes from options or a scenario file.

title = "The leader dies again and again"
nodes = 5
workloads = ["register", "append"]
faults = ["kill-leader"]
seconds = 20
seed = 4
rate_hz = 200
expected = "passed"

A name like `kill+delay` injects two overlapping faults, one on nodes and one on the network. With
`doors = ["http", "redis"]`, every second client uses the Redis protocol if its workload supports it.
"""

import shlex
import tomllib
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from kvjepsen import limits
from kvjepsen.nemesis import FAULTS, cannot_overlap, parts
from kvjepsen.workloads import DOORS, HTTP, WORKLOADS, speaking, usable
from kvstore import limits as store_limits
from kvstore.errors import LocalError
from kvstore.util.text_files import text_of

SCENARIOS: Final = Path(__file__).parents[1] / "scenarios"

DEFAULT_FAULTS: Final = (
    "kill",
    "kill-leader",
    "pause-leader",
    "halves",
    "isolate-leader",
    "one-way",
    "delay",
    "stall",
    "slow-fsync",
    "transfer",
)


class BadPlan(LocalError):
    """A scenario or an option is invalid."""

    exit_code = 2


class Plan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The parameters of a run.

    - `rate_hz`: operations per second, over all workloads.
    - `expected`: the required verdict, for example "failed" for a mutant.
    - `held_disks`: simulate power loss with kvjepsen.held_disk, even if disk images can be mounted.
    - `doors`: the protocols that clients use, round-robin. A workload uses those that it supports.
    - `sealed`: every listener uses TLS, auth is enabled, and the nodes encrypt their data at rest.
    - `scenario`: the name of the selected scenario, or "".
    - `workers`: worker processes per node.
    """

    title: str = ""
    nodes: int = 5
    workloads: tuple[str, ...] = usable((HTTP,), sealed=False)
    faults: tuple[str, ...] = DEFAULT_FAULTS
    seconds: float = 60.0
    seed: int = 1
    rate_hz: float = 300.0
    expected: Literal["passed", "failed"] = "passed"
    held_disks: bool = False
    doors: tuple[str, ...] = (HTTP,)
    sealed: bool = False
    scenario: str = ""
    workers: int = 0

    def checked(self) -> "Plan":
        """Validate the plan and return it. Raises BadPlan."""
        kinds = [part for name in self.faults for part in parts(name)]
        every: tuple[tuple[str, Sequence[str], Collection[str]], ...] = (
            ("workload", self.workloads, WORKLOADS),
            ("fault", kinds, FAULTS),
            ("protocol", self.doors, DOORS),
        )
        for what, names, known in every:
            for name in names:
                if name not in known:
                    raise BadPlan(f"there is no {what} {name!r}; there are {', '.join(known)}")
        for what, names in (("workload", self.workloads), ("fault", self.faults), ("protocol", self.doors)):
            if len(set(names)) < len(names):
                raise BadPlan(f"a {what} is named twice")
        for name in self.faults:
            if why := cannot_overlap(name):
                raise BadPlan(f"{name}: {why}")
        if not self.workloads or not self.doors:
            raise BadPlan(f"name at least one {'protocol' if self.workloads else 'workload'}")
        unsupported = [name for name in self.workloads if name not in speaking(self.workloads, self.doors)]
        if unsupported:
            able = ", ".join(usable(self.doors, sealed=self.sealed))
            raise BadPlan(f"{', '.join(unsupported)}: cannot use the protocol {', '.join(self.doors)}; {able} can")
        if not self.sealed and (unable := [name for name in self.workloads if WORKLOADS[name].needs_auth]):
            raise BadPlan(f"{', '.join(unable)}: needs auth; add --sealed")
        if not 0 <= self.workers <= store_limits.WORKERS_MAX:
            raise BadPlan(f"{self.workers} workers: 0 to {store_limits.WORKERS_MAX} are possible")
        if not 1 <= self.nodes <= store_limits.MEMBERS_MAX:
            raise BadPlan(f"{self.nodes} nodes: 1 to {store_limits.MEMBERS_MAX} are possible")
        if not 1 <= self.seconds <= limits.CHAOS_RUN_S_MAX:
            raise BadPlan(f"{self.seconds:g} s: a run takes 1 to {limits.CHAOS_RUN_S_MAX:,} seconds")
        if not 0 < self.rate_hz <= limits.CHAOS_RATE_HZ_MAX:
            raise BadPlan(f"{self.rate_hz:g} operations a second: up to {limits.CHAOS_RATE_HZ_MAX:,} are possible")
        return self

    @property
    def name(self) -> str:
        """The title, or else a summary of the plan."""
        counts = (self.nodes, "node"), (len(self.workloads), "workload"), (len(self.faults), "kind")
        phrases = [f"{count} {noun}{'' if count == 1 else 's'}" for count, noun in counts]
        faults = f"{phrases[2]} of faults" if self.faults else "no faults"
        return self.title or f"{phrases[0]}, {phrases[1]}, {faults}"

    def command(self, endpoints: Sequence[str] = ()) -> str:
        """Return the command line that repeats the run, against an existing cluster if `endpoints` are given."""
        faults = ",".join(self.faults) or "none"
        held = " --held-disks" if self.held_disks else ""
        protocols = "" if self.doors == (HTTP,) else f" --protocol {','.join(self.doors)}"
        sealed = " --sealed" if self.sealed else ""
        workers = f" --workers {self.workers}" if self.workers else ""
        at_endpoints = f" --endpoints {shlex.quote(','.join(endpoints))}" if endpoints else ""
        return (
            f"kv chaos run --nodes {self.nodes} --workload {','.join(self.workloads)} --nemesis {faults} "
            f"--time {self.seconds:g} --seed {self.seed} --rate {self.rate_hz:g}"
            f"{held}{protocols}{sealed}{workers}{at_endpoints}"
        )


def scenario_names() -> list[str]:
    """Return the names of the built-in scenarios."""
    return sorted(path.stem for path in SCENARIOS.glob("*.toml"))


def scenario_titles() -> dict[str, str]:
    """Return the title of each built-in scenario, by name."""
    return {name: read_scenario(name, {}).title for name in scenario_names()}


def is_file(name: str) -> bool:
    """Whether `name` is the path of a scenario file rather than a built-in scenario."""
    return name.endswith(".toml")


def read_scenario(name: str, over: Mapping[str, Any]) -> Plan:
    """Read a built-in scenario or a scenario file, with the overrides in `over`. Raises BadPlan."""
    own = is_file(name)
    path = Path(name) if own else SCENARIOS / f"{name}.toml"
    try:
        document = tomllib.loads(text_of(path.read_bytes()))
    except FileNotFoundError:
        known = "" if own else f"; there are {', '.join(scenario_names())}"
        raise BadPlan(f"there is no {'file' if own else 'scenario'} {name!r}{known}") from None
    except (OSError, ValueError) as error:
        raise BadPlan(f"{path} cannot be read: {error}") from error
    try:
        return msgspec.convert({**document, **over, "scenario": path.stem}, Plan).checked()
    except msgspec.ValidationError as error:
        raise BadPlan(f"{path}: {error}") from error
