"""Runs the short tests on the lowest versions that pyproject.toml allows: python -m tests.tools.lowest_versions DIR

It makes an environment in DIR with the locked test tools, and replaces each dependency of the product and of its extras
with the oldest allowed release that has a wheel for this Python. So on the oldest Python, the lower bounds are tested.
"""

import argparse
import subprocess
import sys
import tomllib
from pathlib import Path

from tests.runner.stages import SCRATCH, Size, all_stages

ROOT = Path(__file__).resolve().parents[2]
UV = Path(sys.executable).with_name("uv")
# These compare the help, character by character, with what the locked version of click prints.
_NEED_LOCKED_VERSIONS = (
    "tests/unit/cli/test_cli_help.py::TestEveryCommand::test_command_help_fits_a_screen",
    "tests/unit/cli/test_cli_help.py::test_reference_page_matches_the_commands",
)


def product_requirements() -> list[str]:
    """The dependencies of the product and of all extras for users."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = [lines for name, lines in project["optional-dependencies"].items() if name != "dev"]
    return [line for lines in (project["dependencies"], *extras) for line in lines]


def make_environment(folder: Path) -> Path:
    """Install everything into a new environment in `folder`, and return its Python."""
    python = folder / "bin" / "python"
    subprocess.run([sys.executable, "-m", "venv", "--clear", "--without-pip", folder], check=True)

    install = [UV, "pip", "install", "--system-certs", "--python", python]
    subprocess.run([*install, "-q", "--require-hashes", "-r", ROOT / "requirements-dev.lock"], check=True)
    subprocess.run([*install, "-q", "--no-deps", "--no-build-isolation", "-e", ROOT], check=True)

    # Without --upgrade, uv would keep the installed versions. It lists what it replaces.
    lowest = ["--upgrade", "--resolution=lowest-direct", "--only-binary=:all:"]
    subprocess.run([*install, *lowest, *product_requirements()], check=True)
    return python


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", metavar="DIR", type=Path, help="for the environment and the files of the tests")
    folder = parser.parse_args().folder.resolve()
    python = make_environment(folder / "venv")

    has_failed = False
    for stage in all_stages(commit=""):
        if stage.size is Size.SHORT and stage.is_pytest:
            # The report of CPU times belongs to the stage itself.
            arguments = [word for word in stage.command[1:] if not word.startswith("--cpu-report")]
            arguments += [f"--deselect={test}" for test in _NEED_LOCKED_VERSIONS]
            command = [python, *(word.replace(SCRATCH, str(folder)) for word in arguments)]
            has_failed |= subprocess.run(command, cwd=ROOT).returncode != 0
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
