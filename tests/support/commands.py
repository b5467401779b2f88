"""Running `kv` as a user does, in a process of its own."""

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from kvcluster.reservations import reserve_ports
from kvcluster.supervisor import NO_ENV
from kvcluster.topology import free_ports

ROOT = Path(__file__).resolve().parents[2]

# The PYTHONPATH that makes this source tree importable, whether or not it is installed.
SOURCES = os.pathsep.join(str(ROOT / part) for part in (".", "cli", "cluster", "jepsen-like"))

# `tests/run.sh` sets these variables to hide the CA certificates. A program that downloads packages needs them unset.
CA_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR")


def with_authorities(variables: Mapping[str, str]) -> dict[str, str]:
    """An environment in which programs trust the system's certificate authorities."""
    return {name: value for name, value in variables.items() if name not in CA_VARIABLES}


def without_settings(variables: Mapping[str, str]) -> dict[str, str]:
    """An environment without `kv` settings."""
    return {name: value for name, value in variables.items() if not name.startswith("KV_")}


def environment() -> dict[str, str]:
    """This process's environment with these sources, no `kv` settings, and default output buffering."""
    inherited = without_settings(os.environ)
    inherited.pop("PYTHONUNBUFFERED", None)
    inherited.pop("PYTEST_ADDOPTS", None)  # some tests run pytest
    return inherited | {"PYTHONPATH": SOURCES}


def environment_with_kv(directory: Path) -> dict[str, str]:
    """`environment()` with `kv` from this source tree and the current `python` first on PATH.

    Both are scripts in `directory`/bin, which is created.
    """
    programs = directory / "bin"
    programs.mkdir()
    for name, arguments in (("kv", "-m kvcli "), ("python", "")):
        program = programs / name
        program.write_text(f'#!/bin/sh\nexec "{sys.executable}" {arguments}"$@"\n')
        program.chmod(0o755)
    return environment() | {"PATH": f"{programs}{os.pathsep}{os.environ['PATH']}"}


def kv(*arguments: str, env: Mapping[str, str] = NO_ENV) -> subprocess.CompletedProcess[str]:
    """Run `kv ARGUMENTS` from this source tree, installed or not, with no settings but those in `env`."""
    return run_module("kvcli", *arguments, env=env)


def run_module(
    module: str, *arguments: str, timeout_s: float = 60.0, env: Mapping[str, str] = NO_ENV
) -> subprocess.CompletedProcess[str]:
    """Run `python -m MODULE ARGUMENTS` from this source tree, with no `kv` settings but those in `env`."""
    return subprocess.run(
        [sys.executable, "-m", module, *arguments],
        env={**environment(), **env},
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )


def reserved_ports(count: int, directory: Path) -> list[int]:
    """Free ports that other tests will not choose while `directory` exists, although nothing listens on them yet."""
    ports = free_ports(count)
    file = directory / f"ports-{ports[0]}"
    file.write_text(" ".join(map(str, ports)))
    reserve_ports(ports, file)
    return ports
