"""What the nodes of a run are: their program and their settings, and how those differ from a user's."""

import subprocess
from pathlib import Path
from typing import Any, Final

from kvcluster.supervisor import START_TIMEOUT_S, Cluster
from kvjepsen import held_disk
from kvjepsen.mutants.servers import MUTANTS
from kvjepsen.nemesis.power import PowerLoss
from kvjepsen.programs import fault_agent, mutant_server, small_sizes
from kvjepsen.report.results import ChangedSetting
from kvjepsen.run.access import SealedSetup, as_environment
from kvjepsen.run.capabilities import why_no_mounts
from kvjepsen.run.plan import Plan
from kvstore import limits
from kvstore.client import Client
from kvstore.config import SETTINGS
from kvstore.model import settings as cluster_settings
from kvstore.util.shell import shell_line

# Low thresholds, so that snapshots and the compaction of the log and of the history happen within seconds.
_SMALL_SETTINGS: Final = {"snapshot_log_bytes": 256 << 10, "log_keep_bytes": 64 << 10}
_HISTORY_CHANGES: Final = 2_000

NODE_ENV: Final = as_environment(_SMALL_SETTINGS)


class Nodes:
    """The nodes of `plan`, with the bug `mutant`, or running the `kv` of another installation.

    Held disks and small internal sizes need the fault agent. Another installation runs its own, if that takes the same
    commands as this one.
    """

    def __init__(self, plan: Plan, mutant: str | None, kv: Path | None) -> None:
        self._plan = plan
        self._mutant = mutant
        self._kv = kv
        self._module = fault_agent.PROGRAM if mutant is None else MUTANTS[mutant][1].program

        if kv is None:
            self.has_fault_agent = self._module in (fault_agent.PROGRAM, mutant_server.PROGRAM)
        else:
            self.has_fault_agent = _has_same_fault_agent(kv)

        cannot_lose_power = not plan.held_disks and PowerLoss.name in plan.faults and bool(why_no_mounts())
        self.held_disks = self.has_fault_agent and (plan.held_disks or cannot_lose_power)
        self._has_small_sizes = not plan.production_sizes and self.has_fault_agent

    def program(self, out: Path) -> str:
        """The module or the executable that the nodes run. It may be a script that this creates in `out`."""
        if self._kv is None:
            return self._module
        if not self.has_fault_agent:
            return str(self._kv.absolute())

        script = out.absolute() / "kv"
        script.write_text(f'#!/bin/sh\nexec {shell_line(_python_of(self._kv), "-m", fault_agent.PROGRAM)} "$@"\n')
        script.chmod(0o700)
        return str(script)

    def environment(self, sealed: SealedSetup | None) -> dict[str, str]:
        """The variables with which the nodes start."""
        plan = self._plan
        env = {} if plan.production_sizes else dict(NODE_ENV)
        if self._has_small_sizes:
            env[small_sizes.ENV_VARIABLE] = "1"
        if self.held_disks:
            env[held_disk.ENV_VARIABLE] = "1"
        if self._mutant is not None:
            env[mutant_server.ENV_VARIABLE] = self._mutant
        if plan.workers:
            env["KV_WORKERS"] = str(plan.workers)
        if plan.memory_mib:
            env["KV_MEMORY_BYTES_MAX"] = str(plan.memory_mib << 20)
        if sealed is not None:
            env |= sealed.env
        return env

    def shorten_history(self, cluster: Cluster) -> None:
        """Lower the one small setting that is replicated. Raises KvError."""
        if self._has_small_sizes:
            with Client(cluster.endpoints, tls=cluster.tls, timeout_s=START_TIMEOUT_S) as client:
                client.change_setting(cluster_settings.HISTORY_REVISIONS_MAX, _HISTORY_CHANGES)

    def changed_settings(self) -> list[ChangedSetting]:
        """The sizes that are smaller than a user's. Internal ones are in upper case."""
        values = {} if self._plan.production_sizes else dict(_SMALL_SETTINGS)
        if self._has_small_sizes:
            values |= {cluster_settings.HISTORY_REVISIONS_MAX: _HISTORY_CHANGES, **small_sizes.LIMITS}

        defaults: dict[str, Any] = {setting.name: setting.default for setting in SETTINGS}
        defaults |= cluster_settings._DEFAULTS | vars(limits)
        return [ChangedSetting(name, value, int(defaults[name])) for name, value in values.items()]

    def not_applied(self) -> list[str]:
        """What the plan asks for, but these nodes cannot do."""
        wanted = {"held disks": self._plan.held_disks, "small segments and history": not self._plan.production_sizes}
        return [] if self.has_fault_agent else [what for what, is_wanted in wanted.items() if is_wanted]


def _python_of(kv: Path) -> str:
    """The interpreter of the virtual environment in which `kv` is installed."""
    return str(kv.resolve().with_name("python"))


def _has_same_fault_agent(kv: Path) -> bool:
    command = [_python_of(kv), "-P", "-c", f"from {fault_agent.PROGRAM} import INTERFACE; print(INTERFACE)"]
    try:
        return subprocess.run(command, capture_output=True, text=True).stdout.strip() == str(fault_agent.INTERFACE)
    except OSError:  # `kv` is not in a virtual environment
        return False
