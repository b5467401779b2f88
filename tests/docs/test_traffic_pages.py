"""The example settings on the pages about the proxy, scaling, canaries and callers are valid."""

import tomllib
from pathlib import Path

import msgspec
import pytest

from kvfleet.agent.settings import frontend_settings, load
from kvfleet.deploy.releases import ServiceSpec, validate_spec
from tests.support.pages import blocks


@pytest.mark.parametrize("page", ["proxy", "scaling", "canary", "callers"])
def test_settings_are_accepted(page: str, tmp_path: Path) -> None:
    shown = [block.text for block in blocks(f"docs/services/{page}.md") if block.language == "toml"]
    assert shown

    for text in shown:
        tables = tomllib.loads(text)
        if "agent" in tables:
            (tmp_path / "agent.toml").write_text(text)
            frontend_settings(load(str(tmp_path / "agent.toml"), {})[0])
        else:
            for name, table in tables["service"].items():
                validate_spec(name, msgspec.convert(table, ServiceSpec))
