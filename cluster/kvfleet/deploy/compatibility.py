"""Detects the features of a release that older agents cannot run. An older agent rejects the whole release if it does
not know one of the fields, so `kv deploy` refuses such a release as long as an older agent is alive.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from kvfleet.deploy.releases import Release
from kvfleet.registry.rows import hosts_table
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest

_DEFAULT_MIN_AGENT_VERSION: Final = (0, 7)
# The fields of a table [service.NAME] up to 0.6.
_SPEC_FIELDS_IN_V0_6: Final = frozenset(
    """command directory env user memory_mib open_files stop_s log_mib log_files package replicas port health tags
    weight metadata route balance errors_max drain_s hosts labels single check check.http check.tcp check.ttl_s
    check.command check.interval_s check.timeout_s check.rise check.fall strategy strategy.strategy_type
    strategy.max_surge strategy.max_unavailable strategy.min_ready_s strategy.deadline_s""".split()  # noqa: SIM905
)
_STRATEGIES_IN_V0_6: Final = ("rolling_update", "recreate")


def features_added_after_v0_6(release: Release) -> dict[str, tuple[int, int]]:
    """The features that a release uses and that were added after version 0.6, each with the first version that supports
    it.
    """
    spec: Mapping[str, Any] = msgspec.to_builtins(release.spec)
    names = [*spec, *(f"{table}.{name}" for table in ("check", "strategy") for name in spec.get(table, ()))]
    features = [name for name in names if name not in _SPEC_FIELDS_IN_V0_6]
    if (strategy := release.spec.strategy.strategy_type) not in _STRATEGIES_IN_V0_6:
        features.append(str(strategy))
    if release.bundle is not None:
        features.append("--from")
    if release.app:
        features.append("[app]")

    versions: dict[str, tuple[int, int]] = dict.fromkeys(features, _DEFAULT_MIN_AGENT_VERSION)
    if " " in release.spec.route:
        versions["several routes"] = (0, 11)
    return versions


async def require_agent_version(
    client: AsyncClient, feature: str, since: tuple[int, int] = _DEFAULT_MIN_AGENT_VERSION
) -> None:
    """Raise BadRequest if any live agent is older than the version `since`. The error message names `feature`."""
    async for entry in hosts_table(client).scan():
        major_minor = tuple(int(part) for part in re.findall(r"\d+", entry.row.version)[:2])
        if major_minor < since:
            raise BadRequest(
                f"{feature!r} needs agents of version {since[0]}.{since[1]} or later, "
                f"and {entry.key!r} runs {entry.row.version}: upgrade every agent first"
            )
