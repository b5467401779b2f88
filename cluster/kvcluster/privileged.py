"""Fault injection that needs root privileges: disk images for simulating a power loss, and packet loss."""

import os
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvstore.errors import LocalError

# Much longer than a run, so that only synced data reaches the image, unless the kernel needs the memory.
_MOUNT_OPTIONS: Final = "loop,noatime,commit=600"

_UNMOUNT_TIMEOUT_S: Final = 10.0
_POLL_S: Final = 0.05
_LOSS_MARK_BASE: Final = 0x6B76_0000  # "kv"


class MountFailed(LocalError):
    """A disk image cannot be created, mounted or unmounted."""

    exit_code = 4


class DiskImage:
    """An ext4 file system of `size` bytes in the file `path`, for simulating a power loss.

    Data that was written but not synced is in the page cache of the mounted file system, and at most partly in the
    image. So a copy of the image, taken while nothing writes, is what a machine would find after a power loss.
    """

    def __init__(self, path: Path, size: int) -> None:
        self.path = path
        self._size = size

    def make(self) -> None:
        """Create an empty image. Raises MountFailed."""
        with self.path.open("wb") as file:
            file.truncate(self._size)
        _run("mkfs.ext4", "-q", "-F", "-m", "0", str(self.path))

    def mount(self, mount_point: Path) -> None:
        """Mount the image on the directory `mount_point`. Raises MountFailed."""
        _run("mount", "-o", _MOUNT_OPTIONS, str(self.path), str(mount_point))

    def unmount(self, mount_point: Path) -> None:
        """Unmount the image. Retries while it is busy, because the files of a killed process are closed shortly after
        it exits. Raises MountFailed.
        """
        deadline = time.monotonic() + _UNMOUNT_TIMEOUT_S
        while True:
            try:
                _run("umount", str(mount_point))
                return
            except MountFailed as error:
                if "busy" not in str(error) or time.monotonic() >= deadline:
                    raise
                time.sleep(_POLL_S)

    def copy(self, path: Path) -> DiskImage:
        """Copy the current content of the disk to a new image."""
        _run("cp", "--sparse=always", str(self.path), str(path))
        return DiskImage(path, self._size)

    def remove(self) -> None:
        """Delete the image file."""
        self.path.unlink(missing_ok=True)


def copy_tree(source: Path, target: Path) -> None:
    """Copy all files below `source` into the existing directory `target`."""
    for entry in source.iterdir():
        if entry.name == "lost+found":
            continue
        if entry.is_dir():
            shutil.copytree(entry, target / entry.name)
        else:
            shutil.copy2(entry, target / entry.name)


def _run(*command: str) -> None:
    result = subprocess.run(command, capture_output=True, text=True)
    if result.returncode != 0:
        raise MountFailed(f"{command[0]}: {result.stderr.strip() or f'status {result.returncode}'}")


class NftFailed(LocalError):
    """An nft command failed."""

    exit_code = 4


class PacketLoss:
    """Simulates packet loss. Between the calls of `start` and `stop`, it drops `percent` percent of the loopback
    packets to and from `ports`. Each instance uses its own nftables table.
    """

    def __init__(self, ports: Sequence[int], percent: int) -> None:
        self._table = f"kv_loss_{os.getpid()}_{id(self)}"
        self._ports = ", ".join(map(str, ports))
        self._chance = f"numgen random mod 100 < {percent}" if percent < 100 else ""
        self._mark = _LOSS_MARK_BASE + ports[0]

    def start(self) -> None:
        """Start dropping packets. Raises NftFailed."""
        table = self._table
        # Packets are chosen on output, before any NAT changes their source port. They are dropped on input, because
        # a drop on output is reported to the sender, and TCP would see no loss.
        rules = [
            f"add table inet {table}",
            f"add chain inet {table} choose {{ type filter hook output priority 0; }}",
            f"add chain inet {table} lose {{ type filter hook input priority 0; }}",
            f"add rule inet {table} lose meta mark {self._mark} counter drop",
        ]
        for side in ("dport", "sport"):
            match = f'oifname "lo" tcp {side} {{ {self._ports} }} {self._chance}'
            rules.append(f"add rule inet {table} choose {match} meta mark set {self._mark}")
        _nft("-f", "-", rules="\n".join(rules) + "\n")

    def stop(self) -> int:
        """Stop dropping packets, and return how many were dropped according to the nftables counters. Raises
        NftFailed.
        """
        words = _nft("list", "table", "inet", self._table).split()
        _nft("delete", "table", "inet", self._table)
        return sum(int(words[index + 1]) for index, word in enumerate(words[:-1]) if word == "packets")


def _nft(*words: str, rules: str = "") -> str:
    result = subprocess.run(["nft", *words], input=rules, capture_output=True, text=True)
    if result.returncode != 0:
        raise NftFailed(f"nft failed: {result.stderr.strip()}")
    return result.stdout
