"""Puts every file of the full wheel that the client's wheel lacks into this one. The two share no file, so they can be
installed and removed in any order.
"""

import runpy
import tomllib
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.builders.wheel import WheelBuilder
from hatchling.metadata.plugin.interface import MetadataHookInterface

ROOT = Path(__file__).resolve().parents[1]


class Dependencies(MetadataHookInterface):
    """Those of the full package."""

    def update(self, metadata: dict[str, Any]) -> None:
        project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
        metadata["dependencies"] = project["dependencies"]
        extras = project["optional-dependencies"]
        metadata["optional-dependencies"] = {name: extras[name] for name in extras if name != "dev"}


class RemainingFiles(BuildHookInterface):
    """Includes them under the paths that they have in the full wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        of_client = runpy.run_path(str(ROOT / "client-wheel" / "hatch_build.py"))["client_files"]()
        for file in WheelBuilder(str(ROOT)).recurse_included_files():
            if Path(file.path) not in of_client:
                build_data["force_include"][file.path] = file.distribution_path
