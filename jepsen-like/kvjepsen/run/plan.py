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
`protocols = ["http", "redis"]`, every second client uses the Redis protocol if its workload supports it.
"""

import tomllib
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from kvjepsen import limits
from kvjepsen.nemesis import FAULTS, pairing_error, split_pair
from kvjepsen.workloads import HTTP, PROTOCOLS, WORKLOADS, supporting, usable_workloads
from kvstore import limits as store_limits
from kvstore.errors import LocalError
from kvstore.util.plurals import plural
from kvstore.util.shell import shell_line
from kvstore.util.text_files import read_text

SCENARIOS: Final = Path(__file__).parents[1] / "scenarios"

DEFAULT_FAULTS: Final = (
    "kill-leader",
    "kill-isolated",
    "idle-failover",
    "stale-candidate",
    "power",
    "crash-segment",
    "crash-snapshot",
    "crash-install",
    "torn-tail",
    "wrong-disk",
    "pause-leader",
    "isolate-leader",
    "one-way",
    "reset",
    "stall",
    "lag",
    "membership",
    "guards",
    "races",
    "slow-fsync",
    "transfer",
)


class BadPlan(LocalError):
    """A scenario or an option is invalid."""

    exit_code = 2


class Plan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The parameters of a run.

    - `seconds`: the duration of the load, which goes on until every fault has been injected.
    - `rate_hz`: operations per second, over all workloads.
    - `expected`: the required verdict, for example "failed" for a mutant.
    - `held_disks`: a killed node loses unsynced data (kvjepsen.held_disk). Else `power` mounts images, if it can.
    - `production_sizes`: segments, snapshots and the history are as large as a user's.
    - `protocols`: the protocols that clients use, round-robin. A workload uses those that it supports.
    - `sealed`: the nodes have the settings of `kv cluster init`, and encrypt their data at rest.
    - `scenario`: the name of the selected scenario, or "".
    - `workers`: worker processes per node.
    - `memory_mib`: the memory limit of each node, which the nemesis `overload` checks; 0 for none.
    """

    title: str = ""
    nodes: int = 3
    workloads: tuple[str, ...] = usable_workloads((HTTP,), sealed=False)
    faults: tuple[str, ...] = DEFAULT_FAULTS
    seconds: float = 60.0
    seed: int = 1
    rate_hz: float = 300.0
    expected: Literal["passed", "failed"] = "passed"
    held_disks: bool = True
    production_sizes: bool = False
    protocols: tuple[str, ...] = (HTTP,)
    sealed: bool = False
    scenario: str = ""
    workers: int = 0
    memory_mib: int = 0

    def validate(self) -> Plan:
        """Validate the plan and return it. Raises BadPlan."""
        if "watch" in self.workloads:  # `model` checks watches, and the commands of older reports have this name
            workloads = tuple("model" if name == "watch" else name for name in self.workloads)
            return msgspec.structs.replace(self, workloads=workloads).validate()

        kinds = [part for name in self.faults for part in split_pair(name)]
        choices: tuple[tuple[str, Sequence[str], Collection[str]], ...] = (
            ("workload", self.workloads, WORKLOADS),
            ("fault", kinds, FAULTS),
            ("protocol", self.protocols, PROTOCOLS),
        )
        for what, names, known in choices:
            for name in names:
                if name not in known:
                    raise BadPlan(f"there is no {what} {name!r}; there are {', '.join(known)}")
        for what, names in (("workload", self.workloads), ("fault", self.faults), ("protocol", self.protocols)):
            if len(set(names)) < len(names):
                raise BadPlan(f"a {what} is named twice")
        for name in self.faults:
            if why := pairing_error(name):
                raise BadPlan(f"{name}: {why}")

        if not self.workloads or not self.protocols:
            raise BadPlan(f"name at least one {'protocol' if self.workloads else 'workload'}")
        unsupported = [name for name in self.workloads if name not in supporting(self.workloads, self.protocols)]
        if unsupported:
            supported = ", ".join(usable_workloads(self.protocols, sealed=self.sealed))
            raise BadPlan(
                f"{', '.join(unsupported)}: cannot use the protocol {', '.join(self.protocols)}; {supported} can"
            )
        if not self.sealed and (need_auth := [name for name in self.workloads if WORKLOADS[name].needs_auth]):
            raise BadPlan(f"{', '.join(need_auth)}: needs auth; add --sealed")

        if not 0 <= self.workers <= store_limits.WORKERS_MAX:
            raise BadPlan(f"{self.workers} workers: 0 to {store_limits.WORKERS_MAX} are possible")
        if self.memory_mib < 0 or (self.memory_mib and "overload" not in kinds):
            raise BadPlan("--memory-mib needs a positive size, and the nemesis overload, which checks it")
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
        faults = f"{plural(len(self.faults), 'kind')} of faults" if self.faults else "no faults"
        return self.title or f"{plural(self.nodes, 'node')}, {plural(len(self.workloads), 'workload')}, {faults}"

    def command(self, endpoints: Sequence[str] = (), mutant: str | None = None, kv: Path | None = None) -> str:
        """Return the command line that repeats the run, with the options that are no part of a plan."""
        faults = ",".join(self.faults) or "none"
        held = "" if self.held_disks else " --real-disks"
        sizes = " --production-sizes" if self.production_sizes else ""
        protocols = "" if self.protocols == (HTTP,) else f" --protocol {','.join(self.protocols)}"
        sealed = " --sealed" if self.sealed else ""
        workers = f" --workers {self.workers}" if self.workers else ""
        memory = f" --memory-mib {self.memory_mib}" if self.memory_mib else ""
        given = {"--mutant": mutant, "--kv": kv and str(kv.absolute()), "--endpoints": ",".join(endpoints)}
        nodes = "".join(f" {shell_line(option, value)}" for option, value in given.items() if value)
        return (
            f"kv chaos run --nodes {self.nodes} --workload {','.join(self.workloads)} --nemesis {faults} "
            f"--time {self.seconds:g} --seed {self.seed} --rate {self.rate_hz:g}"
            f"{held}{sizes}{protocols}{sealed}{workers}{memory}{nodes}"
        )


def scenario_names() -> list[str]:
    """Return the names of the built-in scenarios."""
    return sorted(path.stem for path in SCENARIOS.glob("*.toml"))


def scenario_titles() -> dict[str, str]:
    """Return the title of each built-in scenario, by name."""
    return {name: read_scenario(name, {}).title for name in scenario_names()}


def is_scenario_path(name: str) -> bool:
    """Whether `name` is the path of a scenario file rather than a built-in scenario."""
    return name.endswith(".toml")


def read_scenario(name: str, overrides: Mapping[str, Any]) -> Plan:
    """Read a built-in scenario or a scenario file, with the overrides in `overrides`. Raises BadPlan."""
    is_path = is_scenario_path(name)
    path = Path(name) if is_path else SCENARIOS / f"{name}.toml"
    try:
        document = tomllib.loads(read_text(path))
    except FileNotFoundError:
        known = "" if is_path else f"; there are {', '.join(scenario_names())}"
        raise BadPlan(f"there is no {'file' if is_path else 'scenario'} {name!r}{known}") from None
    except (OSError, ValueError) as error:
        raise BadPlan(f"{path} cannot be read: {error}") from error

    try:
        return msgspec.convert({**document, **overrides, "scenario": path.stem}, Plan).validate()
    except msgspec.ValidationError as error:
        raise BadPlan(f"{path}: {error}") from error
