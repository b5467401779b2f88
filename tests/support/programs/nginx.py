"""Configures nginx as the manual does."""

import os
import re
import shutil
from collections.abc import Sequence
from pathlib import Path

from kvcluster.topology import HOST
from kvstore.tls.authority import IssuedCertificate
from tests.support.commands import ROOT

NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}{os.pathsep}/usr/sbin")


def nginx_arguments(
    directory: Path, port: int, nodes: Sequence[str], certificate: IssuedCertificate | None = None
) -> list[str | Path]:
    """Write a configuration into `directory`, and return the arguments to run it. `certificate` enables TLS."""
    (location,) = re.findall(r"```nginx[^\n]*(.*?)```", (ROOT / "docs/guides/ui.md").read_text(), re.DOTALL)
    paths = " ".join(f"{kind}_temp_path temp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    servers = " ".join(f"server {node};" for node in nodes)
    listen = f"listen {HOST}:{port}"
    if certificate:
        listen += f' ssl; ssl_certificate "{certificate.cert}"; ssl_certificate_key "{certificate.key}"'

    (directory / "nginx.conf").write_text(f"""
        daemon off;
        master_process off;
        pid nginx.pid;
        events {{}}
        http {{
            access_log off;
            {paths}
            upstream nodes {{ {servers} }}
            server {{ {listen}; {location.replace("127.0.0.1:8480", "nodes")} }}
        }}
    """)
    return ["-p", directory, "-e", "error.log", "-c", "nginx.conf"]
