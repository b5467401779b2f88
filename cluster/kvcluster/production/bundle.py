"""A host's bundle: a Python zip application with the installer and everything that it installs.

__main__.py                    starts the installer
kvcluster/, kvstore/           the installer's modules
manifest.json                  `installer.Manifest`
history.json                   `installer.history`
kvstore-VERSION-...whl         the software; its dependencies come from the host's package index
kvstore@.service               the systemd unit
ca.pem, node.pem, node-key.pem, cluster-token
backup.kvsnap                  only for a restore
metrics-client.pem             only for a restore: lets the installer see whether the backup was used already
"""

import json
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Final

from kvcluster import limits
from kvcluster.production import installer
from kvcluster.production.wheel import Software
from kvstore.util import file_status

SUFFIX: Final = ".pyz"

# Any Python 3 can run this, and so explain that it is too old.
_MAIN_SCRIPT: Final = """\
import os
import sys

if sys.version_info < (3, 14):
    sys.exit("kvstore needs Python 3.14 or newer; this is " + sys.version.split()[0])

from kvcluster.production import installer

sys.exit(installer.main(os.path.dirname(__file__), sys.argv[1:]))
"""


def write(file: IO[bytes], manifest: installer.Manifest, software: Software, files: Mapping[str, bytes | Path]) -> None:
    """Write a bundle. `files` are its certificates, its token, its history and its backup, by name."""
    with zipfile.ZipFile(file, "w", strict_timestamps=False) as archive:
        archive.writestr("__main__.py", _MAIN_SCRIPT)
        add_installer(archive)
        archive.writestr(installer.MANIFEST_FILE, json.dumps(manifest._asdict(), indent=2))
        archive.writestr(*software.wheel)
        archive.writestr(installer.UNIT_FILE, software.deploy_file(f"systemd/{installer.UNIT_FILE}"))
        for name, content in files.items():
            if isinstance(content, Path):
                archive.write(content, name)
            else:
                archive.writestr(name, content)


def add_installer(archive: zipfile.ZipFile) -> None:
    """Add the modules of the installer, so that Python can import them from the archive."""
    for package in ("kvcluster", "kvcluster/production", "kvstore", "kvstore/util"):
        archive.writestr(f"{package}/__init__.py", "")
    archive.writestr("kvcluster/limits.py", Path(limits.__file__).read_bytes())
    archive.writestr("kvstore/util/file_status.py", Path(file_status.__file__).read_bytes())
    for module in sorted(Path(installer.__file__).parent.glob("*.py")):
        archive.writestr(f"kvcluster/production/installer/{module.name}", module.read_bytes())
