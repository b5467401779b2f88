"""Decides which software `kv cluster apply` installs, and whether it holds the feature level (`state.Upgrade`)."""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

from kvcluster.production import entries
from kvcluster.production.directory import HOLD_SETTING, Directory
from kvcluster.production.installer import InstallError
from kvcluster.production.state import Upgrade
from kvcluster.production.wheel import Software
from kvstore.config.loading import load_some
from kvstore.model.features import FLOOR

Request = Literal["upgrade", "hold", "finalize", "rollback"]


class Observed(NamedTuple):
    """What the hosts and the running cluster show of an upgrade."""

    recorded: Upgrade
    other_software: Sequence[Software]
    """The software on the hosts that is not this installation's."""
    holds: Mapping[str, int]
    """The installed `feature_level_max`, for each member that has one."""
    level: int | None
    """The cluster's feature level, if it is known."""


def hold_of(settings: Mapping[str, Any]) -> int:
    """The level at which a node with these settings holds the cluster; 0 if it does not."""
    return int(load_some([HOLD_SETTING], settings)[HOLD_SETTING])


def highest_level(directory: Directory) -> int:
    """The highest feature level that the members' software and settings allow."""
    holds = (hold_of(directory.node_settings(name)) for name in directory.plan.members)
    return min([directory.software.feature_level, *filter(None, holds)])


def require_previous_release(observed: Observed) -> None:
    """Refuse a cluster beside whose nodes one of this version cannot run. Raises InstallError."""
    reasons = [f"hosts run {software}" for software in observed.other_software if software.feature_level < FLOOR]
    reasons += [f"{name} holds the feature level at {hold}" for name, hold in observed.holds.items() if hold < FLOOR]
    if observed.level and observed.level < FLOOR:  # also shows hosts that ssh cannot reach, or with their own kvstore
        reasons.append(f"the cluster is at feature level {observed.level}")
    if reasons:
        raise InstallError(
            f"{reasons[0]}, and this version needs 0.21.0 or later, at feature level {FLOOR}. Nothing was changed.\n"
            "Either go through 0.21.0: run 'kv cluster apply --finalize' with that version, and then "
            "repeat this command.\n"
            "Or back up, stop all nodes and upgrade them together, which a restore does. Stop the applications, wait "
            "until 'kv status' shows no pending writes, and run: kv snapshot save FILE; kv cluster restore FILE; "
            "kv cluster apply --finalize"
        )


def check_planned_holds(directory: Directory) -> None:
    """Refuse a hold with which a node of this version does not start. Raises InstallError."""
    if directory.state.upgrade == "rolled_back":
        return  # the hosts get their previous version

    for name, member in directory.plan.members.items():
        hold = hold_of(directory.node_settings(name))
        if not 0 < hold < FLOOR:
            continue
        if hold_of(directory.plan.node_settings(name)) == hold:
            setting = f"{name}:{HOLD_SETTING}" if HOLD_SETTING in member.settings else HOLD_SETTING
            remedy = f"First run: kv cluster set {setting}="
        else:
            remedy = "To upgrade without a hold: kv cluster apply --finalize"
        raise InstallError(
            f"{name} would hold the feature level at {hold}, and this version needs {FLOOR}. Nothing was changed. "
            f"{remedy}"
        )


def decide(directory: Directory, request: Request | None, observed: Observed) -> None:
    """Move the directory's upgrade to its next state, in memory. Raises InstallError, PlanError.

    state        no request   --upgrade   --hold   --finalize   --rollback
    none         none         none        none*    none         rolled_back
    running      running      running     held     running      rolled_back
    held         held         held        held     running      rolled_back
    rolled_back  rolled_back  running     held     refused      rolled_back

    `none` counts as `running` if a host has other software. *`held`, if a finalization was interrupted.
    """
    state = directory.state
    own_software = directory.own_software

    # Only the request can end a hold that the hosts have recorded, and not an unapplied change of the directory.
    if observed.recorded == "held" and state.upgrade != "rolled_back":
        state.upgrade = "held"
        directory.require_previous_software()

    match state.upgrade, request:
        case _, "rollback":
            _check_rollback(directory, observed.level)
            state.upgrade = "rolled_back"
            return
        case "rolled_back", None:
            return  # a plain `apply` must not install the rejected version again
        case "rolled_back", "finalize":
            raise InstallError("the upgrade was rolled back; to try it again: kv cluster apply --upgrade", exit_code=2)
        case "rolled_back", _:
            state.upgrade = "running"

    _refuse_downgrade(own_software, observed.other_software)

    # Other software on any host begins an upgrade. A rollback returns to the oldest.
    if state.upgrade == "none" and observed.other_software:
        directory.previous_software = min(observed.other_software, key=lambda software: software.order)
        state.upgrade = "running"

    is_upgrading = state.upgrade != "none"
    if request == "hold":
        if is_upgrading or _is_finalizing(directory, observed):
            state.upgrade = "held"
        _check_holds_stay(directory, observed)
    elif request == "finalize" and is_upgrading:
        state.upgrade = "running"  # the level rises once all hosts are healthy


def _refuse_downgrade(own: Software, installed: Sequence[Software]) -> None:
    for software in installed:
        if software.order > own.order:
            raise InstallError(
                f"hosts run {software}, and this kv is older: {own}. Use their version. To undo an upgrade, run that "
                "with: kv cluster apply --rollback"
            )


def _is_finalizing(directory: Directory, observed: Observed) -> bool:
    """Whether the last upgrade has yet to raise the level, because its finalization was interrupted."""
    previous = directory.previous_software
    if previous is None or previous.feature_level >= directory.own_software.feature_level:
        return False
    if observed.level is None:
        return previous.feature_level in observed.holds.values()
    return observed.level <= previous.feature_level


def _check_holds_stay(directory: Directory, observed: Observed) -> None:
    """Refuse to lift an effective hold that is not this upgrade's: that of a setting, or of an earlier upgrade."""
    for name, hold in observed.holds.items():
        is_effective = observed.level is None or observed.level <= hold
        planned = hold_of(directory.node_settings(name)) or directory.software.feature_level
        if is_effective and planned > hold:
            raise InstallError(
                f"{name} holds the feature level at {hold}, and {directory.path} would let it rise. Nothing was "
                f"changed. To keep that hold, first run: kv cluster set {HOLD_SETTING}={hold}"
            )


def _check_rollback(directory: Directory, level: int | None) -> None:
    previous = directory.previous_software
    if previous is None:
        if entries.previous_software(directory.history):
            raise InstallError(
                f"{directory.path} lacks the earlier software. To fetch it: kv cluster adopt HOST", exit_code=2
            )
        raise InstallError(
            f"{directory.path} has no earlier software: 'kv cluster apply' has not upgraded its hosts", exit_code=2
        )

    if level is None:  # a rollback must be possible when the new version has brought the cluster down
        is_finalized = directory.state.upgrade == "none"
        level = directory.own_software.feature_level if is_finalized else previous.feature_level
    if level > previous.feature_level:
        raise InstallError(
            f"the upgrade is finalized, and {previous} does not know feature level {level}. The only way back is to "
            "restore an earlier backup with that version"
        )
