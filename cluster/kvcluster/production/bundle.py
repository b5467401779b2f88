"""A host's bundle: a Python zip application with the installer and everything that it installs.

__main__.py, installer.py      the installer
manifest.json                  `installer.Manifest`
kvstore-VERSION-...whl         the software; its dependencies come from the host's package index
kvstore@.service               the systemd unit
ca.pem, node.pem, node-key.pem, cluster-token
backup.kvsnap                  only for a restore
"""

import json
import zipfile
from pathlib import Path
from typing import Final

from kvcluster.production import installer
from kvcluster.production.plan import Plan
from kvcluster.production.wheel import DEPLOY_DIR, Wheel
from kvstore.tls import authority
from kvstore.util.atomic_file import replacing

SUFFIX: Final = ".pyz"

# Any Python 3 can run this, and so explain that it is too old.
_MAIN_SCRIPT: Final = """\
import os
import sys

if sys.version_info < (3, 11):
    sys.exit("kvstore needs Python 3.11 or newer; this is " + sys.version.split()[0])

import installer

sys.exit(installer.main(os.path.dirname(__file__), sys.argv[1:]))
"""


def write(path: Path, plan: Plan, name: str, certificates: Path, wheel: Wheel, backup: Path | None) -> None:
    """Write the bundle of the member `name`. `certificates` is the CA's directory; the CA's private key is not included
    in the bundle.
    """
    member, settings = plan.members[name], plan.node_settings(name)
    manifest = installer.Manifest(
        name=name,
        origin=member.origin,
        data_id=member.data_id,
        wheel=wheel.name,
        extras=["auth", "lua"] if "listen_redis" in settings else ["auth"],
        settings=settings,
    )
    certificate, key = authority.paths(certificates, f"node-{name}")
    with replacing(path, mode=0o600) as file, zipfile.ZipFile(file, "w", strict_timestamps=False) as archive:
        archive.writestr("__main__.py", _MAIN_SCRIPT)
        archive.write(installer.__file__, "installer.py")
        archive.writestr(installer.MANIFEST_FILE, json.dumps(manifest._asdict(), indent=2))
        archive.writestr(wheel.name, wheel.content)
        archive.write(DEPLOY_DIR / "systemd" / installer.UNIT_FILE, installer.UNIT_FILE)
        archive.write(authority.paths(certificates, "ca")[0], installer.SECRET_FILES["tls_ca"])
        archive.write(certificate, installer.SECRET_FILES["tls_cert"])
        archive.write(key, installer.SECRET_FILES["tls_key"])
        archive.writestr(installer.SECRET_FILES["cluster_token_file"], f"{plan.token}\n")
        if backup is not None:
            archive.write(backup, installer.BACKUP_FILE)
