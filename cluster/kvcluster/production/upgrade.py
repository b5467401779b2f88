"""Decides which software `kv cluster apply` installs, and whether it holds the feature level (`state.Upgrade`)."""

from collections.abc import Sequence
from typing import Literal

from kvcluster.production.directory import Directory
from kvcluster.production.installer import InstallError
from kvcluster.production.wheel import Software

Request = Literal["upgrade", "hold", "finalize", "rollback"]


def decide(directory: Directory, request: Request | None, others: Sequence[Software], level: int | None) -> None:
    """Update the directory's state, in memory. `others` is the software on the hosts that is not this installation's.
    `level` is the cluster's feature level, if it is known. Raises InstallError.
    """
    state, own = directory.state, directory.own_software
    if request == "rollback":
        _check_rollback(directory, level)
        state.upgrade = "rolled_back"
        return
    if state.upgrade == "rolled_back":
        if request == "finalize":
            raise InstallError("the upgrade was rolled back; to try it again: kv cluster apply --upgrade", 2)
        if request is None:
            return
        state.upgrade = "running"
    if newer := [each for each in others if each.order > own.order]:
        raise InstallError(
            f"hosts run {newer[0]}, and this kv is older: {own}. Use their version. To undo an upgrade, run that with: "
            "kv cluster apply --rollback"
        )
    if others and state.upgrade == "none":
        directory.previous_software = min(others, key=lambda each: each.order)
        state.upgrade = "running"
    if state.upgrade != "none" and request in ("hold", "finalize"):
        state.upgrade = "held" if request == "hold" else "running"


def _check_rollback(directory: Directory, level: int | None) -> None:
    previous = directory.previous_software
    if previous is None:
        raise InstallError(
            f"{directory.path} has no earlier software: 'kv cluster apply' has not upgraded its hosts", 2
        )
    if level is None:  # a rollback must be possible when the new version has brought the cluster down
        level = (directory.own_software if directory.state.upgrade == "none" else previous).feature_level
    if level > previous.feature_level:
        raise InstallError(
            f"the upgrade is finalized, and {previous} does not know feature level {level}. The only way back is to "
            "restore an earlier backup with that version"
        )
