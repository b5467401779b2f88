"""Probes, before a run, which faults this machine can inject. The result is printed and included in the report.

A fault that cannot be injected is skipped, and reported as skipped, never as passed.
"""

import os
import shutil
import sys
import tempfile
from enum import StrEnum
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from kvcluster.privileged import DiskImage, MountFailed, NftFailed, PacketLoss
from kvcluster.supervisor import Cluster


class Requirement(StrEnum):
    """A capability that a fault needs. `Capability.why` explains why one is unavailable."""

    PROCESSES = "processes"  # the harness can stop and start the nodes
    LINKS = "links"  # the nodes are connected through link proxies
    FAULT_AGENT = "orders"  # the nodes run as kvjepsen.programs.fault_agent
    MOUNTS = "mounts"  # file systems in images can be mounted
    UNSYNCED = "unsynced"  # unsynced data can be lost, using a disk image or kvjepsen.held_disk
    PACKETS = "packets"  # nftables can drop packets
    LINUX = "linux"  # an agent can run, and /proc shows the memory of nodes
    PLATFORM = "platform"  # kvfleet is installed, whose agent sends webhooks


class Capability(NamedTuple):
    """Whether one requirement of faults is met for this run. If it is not, `why` gives the reason."""

    name: Requirement
    available: bool
    why: str


def probe(cluster: Cluster | None, *, has_fault_agent: bool = True) -> list[Capability]:
    """Return the capabilities for `cluster`, which is None if this run did not start the cluster.

    `has_fault_agent` says whether the nodes accept the commands of kvjepsen.programs.fault_agent.
    """
    # Each of these is a reason why something is unavailable, or "" if it is available.
    external = "the cluster was not started by this run" if cluster is None else ""
    no_links = external or ("" if cluster is not None and cluster.topology.links else "a cluster of one has no links")
    no_agent = external or ("" if has_fault_agent else "the nodes run without the fault agent")
    no_mounts = why_no_mounts()

    reasons = {
        Requirement.PROCESSES: external,
        Requirement.LINKS: no_links,
        Requirement.FAULT_AGENT: no_agent,
        Requirement.MOUNTS: external or (_with_fallback_note(no_mounts) if has_fault_agent else no_mounts),
        # Either a disk image or the fault agent can lose unsynced data.
        Requirement.UNSYNCED: external or (no_mounts and no_agent),
        Requirement.PACKETS: external or why_no_nftables(),
        Requirement.LINUX: "" if sys.platform == "linux" else "it needs Linux",
        Requirement.PLATFORM: "" if find_spec("kvfleet") else "kvfleet is not installed",
    }
    return [Capability(need, not why, why) for need, why in reasons.items()]


def _with_fallback_note(why: str) -> str:
    return why and f"{why}; power loss is simulated by buffering unsynced writes instead"


def why_no_mounts() -> str:
    """Try to mount a disk image. Return why that is impossible, or "" if it works."""
    if os.geteuid() != 0:
        return "mounting needs root"
    if shutil.which("mkfs.ext4") is None:
        return "mkfs.ext4 is not installed"
    with tempfile.TemporaryDirectory(prefix="kv-mount-") as directory:
        image = DiskImage(Path(directory) / "image", 16 << 20)
        try:
            image.make()
            image.mount(Path(directory))
            image.unmount(Path(directory))
        except MountFailed as error:
            return str(error)
    return ""


def why_no_nftables() -> str:
    """Try to drop packets on an unused port. Return why that is impossible, or "" if it works."""
    if os.geteuid() != 0:
        return "nftables needs root"
    if shutil.which("nft") is None:
        return "nftables is not installed"
    try:
        loss = PacketLoss([9], 1)
        loss.start()
        loss.stop()
    except NftFailed as error:
        return str(error)
    return ""


def why_unavailable(capabilities: list[Capability], needs: frozenset[Requirement]) -> str:
    """Return why a fault with these requirements cannot be injected, or "" if it can."""
    by_need = {capability.name: capability for capability in capabilities}
    return "; ".join(sorted({by_need[need].why for need in needs if not by_need[need].available}))
