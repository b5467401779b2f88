"""Installs a node on this host from its bundle.

This package is copied into every bundle and runs before kvstore is installed, so it imports only the standard library,
`kvcluster.limits` and `kvstore.util.file_status`.

command        `python3.14 NAME.pyz`
session        the same operations for `kv cluster apply`, over ssh
installation   the steps of an installation, and their rollback
guards         what the installer refuses
history        the generations of the plan, which protect a host from outdated bundles
manifest       reads a bundle
node           the files and the service of an installed node
releases       the installed versions of kvstore
probe          requests to running nodes
system         files, commands and systemd
"""

from kvcluster.production.installer.command import install, main
from kvcluster.production.installer.manifest import (
    BACKUP_FILE,
    FORMAT,
    MANIFEST_FILE,
    SECRET_FILES,
    UNIT_FILE,
    Manifest,
    Options,
)
from kvcluster.production.installer.system import InstallError

__all__ = [
    "BACKUP_FILE",
    "FORMAT",
    "MANIFEST_FILE",
    "SECRET_FILES",
    "UNIT_FILE",
    "InstallError",
    "Manifest",
    "Options",
    "install",
    "main",
]
