"""The agent's settings file."""

from pathlib import Path

import pytest

from kvfleet.agent.settings import load


def test_paths_expand_the_home_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/srv/ada")
    file = tmp_path / "agent.toml"
    file.write_text('[agent]\ndata_dir = "~/agent"\nproxy_certificate = ["~/a.pem", "b.pem"]\n')

    settings, _ = load(str(file), {})
    assert (settings.data_dir, settings.proxy_certificate) == ("/srv/ada/agent", ("/srv/ada/a.pem", "b.pem"))
