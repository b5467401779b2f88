"""The stages of `tests/run.sh`, in the order in which they run."""

import hashlib
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import Final

STAGE_S_MAX: Final = 20 * 60
SEED_STAGES: Final = 4
SEEDS_PER_STAGE: Final = 1_000
SCRATCH: Final = "{scratch}"
"""Stands for the stage's temporary folder in a command."""


class Size(StrEnum):
    """The run to which a stage belongs."""

    SHORT = "short"  # without options: what a newcomer waits for
    WIDE = "wide"  # the rest of what CI runs
    LONG = "long"


@dataclass(frozen=True)
class Stage:
    """One command, which passes if it exits with 0.

    - `starts_with`: if that stage runs too, this one starts at its turn, in the background and at low priority.
    - `skip_status`: the exit status with which the command says that it could not check everything.
    - `downloads`: it needs the system's CA certificates.
    - `detail`: what the record says about a pass, if the command is not pytest.
    """

    name: str
    command: tuple[str, ...]
    size: Size = Size.SHORT
    starts_with: str | None = None
    skip_status: int | None = None
    downloads: bool = False
    detail: str = ""

    @property
    def shows_progress(self) -> bool:
        """Whether its output appears while it runs. That of a quick check appears only if it fails."""
        return self.is_pytest or self.size is Size.LONG

    @property
    def is_pytest(self) -> bool:
        """Whether the last line of the output is pytest's summary."""
        return self.command[1:3] == ("-m", "pytest")


def _program(name: str, *arguments: str) -> tuple[str, ...]:
    return (str(Path(sys.executable).with_name(name)), *arguments)


def _module(name: str, *arguments: str) -> tuple[str, ...]:
    return (sys.executable, "-m", name, *arguments)


def _tests(name: str, *paths: str, processes: int, marks: str = "not long") -> Stage:
    """A pytest stage. Tests that wait for sockets or clusters part of their time keep three processes busy."""
    options = (f"--basetemp={SCRATCH}/pytest", f"--cpu-report=.test-cpu/{name}.txt", "--dist=worksteal")
    output = ("-q", "--brief", "-rfE")
    return Stage(name, _module("pytest", *options, *output, f"-n{processes}", "-m", marks, *paths))


def _wide_tests(name: str, *paths: str, processes: int, marks: str = "not long and not root") -> Stage:
    return replace(_tests(name, *paths, processes=processes, marks=marks), size=Size.WIDE)


def _perturbed_tests(name: str, commit: str, *paths: str) -> Stage:
    """Tests of CI, in a random order and with random delays. These cost no CPU, so more processes share the work."""
    seed = _seed_of(commit)
    stage = _tests(f"perturbed-{name}", *paths, f"--stalls-seed={seed}", f"--shuffle={seed}", processes=6)
    return replace(stage, size=Size.LONG)


def _without(*paths: str) -> list[str]:
    return [f"--ignore={path}" for path in paths]


def _long_tests(name: str, *paths: str, processes: int = 3, marks: str = "long or hypothesis") -> Stage:
    """A stage of long tests. Property tests run again, because only here do they draw new examples."""
    return replace(_tests(f"long-{name}", *paths, processes=processes, marks=marks), size=Size.LONG)


def _fuzzing(name: str, *options: str) -> Stage:
    return Stage(name, _module("tests.fuzz", "--out", f"{SCRATCH}/fuzz", *options), size=Size.LONG)


_FUZZ_OPTIONS: Final = {
    "peer": "--frames",
    "http": "--requests",
    "api": "--api-requests",
    "redis": "--commands",
    "etcd": "--calls",
}


def _fuzzing_only(target: str) -> Stage:
    """A stage that fuzzes only `target`. It sets the input counts of the other targets to 0."""
    return _fuzzing(f"fuzz-{target}", *(f"{option}=0" for other, option in _FUZZ_OPTIONS.items() if other != target))


def _seed_of(commit: str) -> int:
    return int.from_bytes(hashlib.sha256(commit.encode()).digest()[:5])


def _combinations(name: str, commit: str, *options: str) -> Stage:
    """An enumeration of fault combinations. Its budget is so large that a slow machine does not fail it."""
    seed = _seed_of(commit)
    command = _program("kv", "chaos", "odds", "--simulate", f"--seed={seed}", "--budget=86400", *options)
    return Stage(f"combinations-{name}", command, size=Size.LONG, detail=f"seed {seed}")


def _client_combinations(quarter: int) -> Stage:
    stage = _long_tests("client", _CLIENT_FAULTS, f"-kquarter{quarter}", processes=2)
    return replace(stage, name=f"combinations-client-{quarter + 1}")


def _seeds(number: int, commit: str) -> Stage:
    """A range of simulator seeds that depends on the commit, so that repeating a failed stage repeats its failure."""
    first = _seed_of(commit) + (number - 1) * SEEDS_PER_STAGE
    options = ("--members", "--seed", str(first), "--seeds", str(SEEDS_PER_STAGE), "--jobs", "2", "--dir", SCRATCH)
    detail = f"seeds {first} to {first + SEEDS_PER_STAGE - 1}"
    return Stage(f"seeds-{number}", _program("kv", "chaos", "simulate", *options), size=Size.LONG, detail=detail)


_UNIT: Final = ("tests/unit", "tests/property", "tests/docs")
_INTEGRATION: Final = ("tests/integration", "tests/e2e", "jepsen-like/regressions")
_CORE_SIM: Final = ("tests/sim/raft", "tests/sim/levels", "tests/sim/storage")
_CORE_INTEGRATION: Final = (
    "tests/e2e/harness",
    "tests/e2e/cli/test_cluster_scripts.py",
    "tests/e2e/etcd/test_replication.py",
    "tests/e2e/redis/test_redis_clients.py",
    "tests/e2e/store/test_every_operation.py",
    "tests/e2e/store/test_level_all.py",
    "tests/integration/http",
)
# The costliest tests in those folders. The short run leaves them to the stage `slow`, which CI runs on each Python.
# Each consistency level and each part of the harness must keep a test in the short run.
_SLOW: Final = (
    # Operations, services, and the costlier commands of `kv`.
    "tests/unit/cluster",
    "tests/unit/fleet",
    "tests/unit/node/backups",
    "tests/unit/node/recovery",
    "tests/unit/cli/test_chaos_check.py",
    "tests/unit/cli/test_cli_odds.py",
    "tests/unit/cli/test_cli_output.py",
    "tests/unit/cli/test_sources.py",
    # The tools of the tests themselves.
    "tests/unit/project/test_fuzz.py",
    "tests/unit/project/test_plugins.py",
    "tests/unit/project/test_setup.py",
    "tests/unit/project/test_time_limit.py",
    # Many generated or enumerated cases.
    "tests/property/test_auth_model.py",
    "tests/property/test_balancing.py",
    "tests/property/test_checker_mutants.py",
    "tests/property/test_client_exactly_once.py",
    "tests/property/test_concurrent_scripts.py",
    "tests/property/test_export_import.py",
    "tests/property/test_hostile_files.py",
    "tests/property/test_redis_equivalence.py",
    "tests/property/test_routes.py",
    "tests/unit/client/test_client_sessions.py",
    "tests/unit/harness/odds/test_odds_over_time.py",
    "tests/unit/harness/odds/test_odds_report.py",
    "tests/unit/state/test_counted_memory.py",
    "tests/unit/state/test_machine_snapshot.py",
    "tests/unit/state/test_snapshot_of_idempotency.py",
    "tests/sim/levels/test_client_order.py",
    "tests/sim/levels/test_level_one_contract.py",
    "tests/sim/levels/test_level_one_ttl.py",
    "tests/sim/raft/test_dead_links.py",
    "tests/sim/raft/test_old_releases.py",
    "tests/sim/raft/test_reset_calls.py",
    "tests/sim/storage/test_damaged_files.py",
    "tests/sim/storage/test_damaged_snapshot.py",
    # Long simulated times, or much data.
    "tests/sim/levels/test_member_left_alone.py",
    "tests/sim/raft/test_health.py",
    "tests/sim/raft/test_slow_disks.py",
    "tests/sim/raft/test_slow_links.py",
    "tests/sim/storage/test_full_follower.py",
    "tests/sim/storage/test_large_store.py",
    "tests/sim/storage/test_slow_snapshots.py",
    "tests/sim/storage/test_small_disks.py",
)

_SERVER_MUTANTS: Final = "tests/e2e/harness/test_server_mutants.py"
_SIMULATOR: Final = "tests/sim/harness"
_SIMULATED_ODDS: Final = "tests/sim/harness/test_odds.py"
_ADMINISTRATION: Final = "tests/sim/raft/test_administration.py"
_DEAD_LINKS: Final = "tests/sim/raft/test_dead_links.py"
_CLIENT_FAULTS: Final = "tests/sim/client/test_client_faults.py"
_SIMULATED_CLIENTS: Final = ("tests/sim/client", "tests/sim/fleet", "tests/sim/redis")
_ODDS: Final = "tests/e2e/harness/test_odds.py"
_HOSTS: Final = {
    "image": "tests/e2e/operations/test_image.py",
    "runbooks": "tests/e2e/manual/test_production_pages.py",
    "replaced": "tests/e2e/manual/test_replaced_hosts.py",
    "apply": "tests/e2e/operations/test_apply.py",
}
_SLOWEST_SERVICES: Final = ("tests/e2e/fleet/test_scaling.py", "tests/e2e/fleet/test_tutorial.py")
_LIBRARIES: Final = "tests/e2e/store/test_long_lived_clients.py"
_UPGRADES: Final = ("tests/e2e/operations/test_rolling_upgrade.py", "tests/e2e/operations/test_full_stop_upgrade.py")
_ADVICE: Final = "tests/e2e/cli/test_advice_table.py"
_OWN_LONG_STAGE: Final = ("store", "redis", "etcd", "fleet", "operations", "manual")


def all_stages(commit: str) -> list[Stage]:
    """Every stage, from the short run to the long one."""
    return [*_short_stages(), *_wide_stages(), *_long_stages(commit)]


def _short_stages() -> list[Stage]:
    return [
        Stage("lint", _program("ruff", "check", ".")),
        Stage("format", _program("ruff", "format", "--check", ".")),
        Stage("layers", _program("lint-imports")),
        _tests("unit", *_UNIT, *_without(*_SLOW), processes=2),
        _tests("integration-core", *_CORE_INTEGRATION, processes=3),
        # It only computes, so it uses the time in which the other two stages collect their tests or wait.
        replace(_tests("sim-core", *_CORE_SIM, *_without(*_SLOW), processes=2), starts_with="unit"),
    ]


def _wide_stages() -> list[Stage]:
    sim = _wide_tests("sim-rest", "tests/sim", *_without(*_CORE_SIM), processes=2)
    return [
        _wide_tests("slow", *_SLOW, processes=2),
        _wide_tests("integration-rest", *_INTEGRATION, *_without(*_CORE_INTEGRATION), processes=3),
        _wide_tests("browser", "tests/browser", processes=0),  # they share one browser and one cluster
        # CI runs the other wide stages as an ordinary user.
        _wide_tests("as-root", *_INTEGRATION, processes=0, marks="root and not long"),
        replace(sim, starts_with="integration-rest"),
        Stage("types", _program("mypy"), Size.WIDE, starts_with="integration-rest"),
        Stage("imports", _module("tests.tools.import_all"), Size.WIDE),
    ]


def _long_stages(commit: str) -> list[Stage]:
    other_e2e = _without(*(f"tests/e2e/{folder}" for folder in (*_OWN_LONG_STAGE, "harness")), _ADVICE)
    other_sim = _without(_SIMULATOR, _ADMINISTRATION, _DEAD_LINKS, *_SIMULATED_CLIENTS)
    without_slowest = _without(*_HOSTS.values(), *_SLOWEST_SERVICES, _LIBRARIES, *_UPGRADES)
    return [
        _perturbed_tests("core", commit, *_UNIT, *_CORE_INTEGRATION),
        _perturbed_tests("rest", commit, *_INTEGRATION, *_without(*_CORE_INTEGRATION)),
        # Some property tests carry no mark, also among the unit tests.
        _long_tests("unit", "tests/unit", "tests/docs", processes=2, marks=""),
        _long_tests("property", "tests/property", processes=2, marks=""),
        _long_tests("sim", "tests/sim", *other_sim, processes=2),
        _long_tests("simulated-clients", *_SIMULATED_CLIENTS, f"--ignore={_CLIENT_FAULTS}", processes=2),
        _long_tests("simulator", _SIMULATOR, f"--ignore={_SIMULATED_ODDS}", processes=2),
        _long_tests("simulated-odds", _SIMULATED_ODDS, processes=2),
        _long_tests("administration", _ADMINISTRATION, processes=2),
        _long_tests("dead-links", _DEAD_LINKS, processes=2),
        _long_tests("integration", "tests/integration", "jepsen-like/regressions", "tests/e2e", *other_e2e),
        *(_long_tests(folder, f"tests/e2e/{folder}", *without_slowest) for folder in _OWN_LONG_STAGE),
        _long_tests("advice", _ADVICE, processes=4, marks=""),  # the whole table; its cells mostly wait
        _long_tests("libraries", _LIBRARIES, processes=2),
        _long_tests("upgrades", *_UPGRADES),
        _long_tests("services", *_SLOWEST_SERVICES),
        *(_long_tests(f"hosts-{name}", path, processes=0) for name, path in _HOSTS.items()),
        _long_tests("harness", "tests/e2e/harness", f"--ignore={_SERVER_MUTANTS}", f"--ignore={_ODDS}"),
        _long_tests("mutants", _SERVER_MUTANTS),
        _long_tests("odds", _ODDS),
        _long_tests("browser", "tests/browser", processes=0),
        _long_tests("bench", "tests/bench", processes=2, marks=""),
        *(_fuzzing_only(target) for target in _FUZZ_OPTIONS),
        _fuzzing("fuzz-tls", "--tls", "--frames=20000", "--requests=5000", "--api-requests=0", "--commands=5000",
                 "--calls=100000"),
        Stage("audit", _module("tests.tools.lock_audit"), size=Size.LONG, skip_status=3, downloads=True),
        Stage("lowest-versions", _module("tests.tools.lowest_versions", SCRATCH), size=Size.LONG, downloads=True),
        *map(_client_combinations, range(4)),
        _combinations("three", commit, "--nodes=3", "--combinations=3"),
        _combinations("five-pairs", commit, "--nodes=5", "--combinations=2"),
        _combinations("five-triples", commit, "--nodes=5", "--combinations=3", "--trials=1000"),
        Stage("simulator-coverage", _module("tests.tools.simulator_coverage"), size=Size.LONG),
        Stage("mutant-search", _module("tests.tools.mutant_search", f"--seed={_seed_of(commit)}"), size=Size.LONG),
        *(_seeds(number, commit) for number in range(1, SEED_STAGES + 1)),
    ]  # fmt: skip


def stages_for_changes(stages: Sequence[Stage], tests: Sequence[str]) -> list[Stage]:
    """The static checks among `stages`, which use their caches for unchanged files, and one stage for `tests`."""
    *checks, types = select(stages, ["lint", "format", "layers", "types"])
    no_tests_collected = 5  # pytest's exit status if all of them are long
    changed = [replace(_tests("changed", *tests, processes=2), skip_status=no_tests_collected)] if tests else []
    return [*checks, *changed, replace(types, starts_with="changed")]


def select(stages: Sequence[Stage], names: Sequence[str]) -> list[Stage]:
    """The stages with these names. `seeds` also stands for every `seeds-...`. Raises KeyError for an unknown name."""
    chosen: set[Stage] = set()
    for name in names:
        matching = {stage for stage in stages if stage.name == name or stage.name.startswith(f"{name}-")}
        if not matching:
            raise KeyError(name)
        chosen |= matching
    return [stage for stage in stages if stage in chosen]
