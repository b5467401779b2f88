"""The check of the feature level: whether the cluster can use all that its nodes know, and if not, why."""

from typing import Final

from kvcli.doctor.report import Evidence, Finding, Outcome
from kvcli.exit_codes import Exit
from kvcli.help.cluster_diagnosis import describe_hold, down

_GUIDE: Final = "docs/operations/upgrades.md"


def features(evidence: Evidence) -> Outcome:
    """Whether an old, held or unreachable member keeps the feature level down, or a hold has come too late."""
    known = _known_levels(evidence)
    if not known:
        return Outcome(None, skipped="no node reports its feature level")

    views = list(evidence.views.values())
    in_use = max(filter(None, [evidence.feature_level, *(view.feature_level for view in views)]), default=None)
    holds = {
        member.name: member.feature_level_max for view in views for member in view.members if member.feature_level_max
    }
    lowest = min(known.values())
    highest = max(known.values())

    findings = [_hold(in_use or 1, hold, holds) for hold in sorted(set(holds.values()))]
    if old := sorted(name for name, level in known.items() if level < highest):
        detail = f"{', '.join(old)} does not support feature level {highest}, so newer operations are refused"
        findings.append(Finding("features_held_back", detail, f"upgrade it: {_GUIDE}", Exit.OK))

    # A refused member runs, and may hold pending writes, so nothing must suggest that it be removed.
    refused = {member.name for view in views for member in view.members if member.refusal}
    missing = ", ".join(name for name in down(views) if name not in refused) if views else ""
    if missing and in_use is not None and in_use < min([lowest, *holds.values()]):
        detail = f"the feature level stays at {in_use} while {missing} is down, so newer operations are refused"
        findings.append(Finding("feature_level_waits", detail, "start it again, or remove it", Exit.OK))

    used = "" if in_use is None else f"level {in_use} in use, "
    return Outcome(f"{used}level {lowest} known to all", findings)


def _known_levels(evidence: Evidence) -> dict[str, int]:
    """The highest level that each node's version knows."""
    members = [member for view in evidence.views.values() for member in view.members]
    return {member.name: member.feature_level_known for member in members if member.feature_level_known}


def _hold(in_use: int, hold: int, holds: dict[str, int]) -> Finding:
    detail = describe_hold(in_use, hold, holds)
    if hold < in_use:
        todo = f"remove the setting; only a backup leads back to an older version: {_GUIDE}"
        return Finding("feature_level_hold_too_low", detail, todo, Exit.OK)
    todo = (
        "once you will not go back to the older version, remove the setting and restart each node (for bundles: "
        f"kv cluster apply --finalize): {_GUIDE}"
    )
    return Finding("feature_level_held", detail, todo, Exit.OK)
