"""The command that adds an optional library to this installation of kvstore."""

import sys
from importlib.util import find_spec
from pathlib import Path

from kvstore.util.shell import shell_line


def install_command(library: str) -> str:
    """A shell command that works without activating the environment, in which a plain `pip` may not even exist."""
    environment = Path(sys.prefix)
    if (environment / "pipx_metadata.json").exists():
        return shell_line("pipx", "inject", environment.name, library)
    if find_spec("pip") is None:  # as in the environments of `uv tool` and `uv venv`
        return shell_line("uv", "pip", "install", "--python", sys.executable, library)
    return shell_line(sys.executable, "-m", "pip", "install", library)
