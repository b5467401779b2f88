"""The hint for a missing optional library fits the way in which kvstore was installed."""

import pytest

from kvstore.util import install_hints


@pytest.mark.parametrize(
    ("file", "has_pip", "command"),
    [
        ("pyvenv.cfg", True, "'/my env/bin/python' -m pip install lupa"),
        ("uv-receipt.toml", False, "uv pip install --python '/my env/bin/python' lupa"),
        ("pipx_metadata.json", True, "pipx inject kvstore lupa"),
    ],
    ids=["venv", "uv tool", "pipx"],
)
def test_the_hint_names_the_installer_of_the_environment(tmp_path, monkeypatch, file, has_pip, command):
    environment = tmp_path / "kvstore"
    environment.mkdir()
    (environment / file).touch()
    monkeypatch.setattr("sys.prefix", str(environment))
    monkeypatch.setattr("sys.executable", "/my env/bin/python")
    monkeypatch.setattr(install_hints, "find_spec", lambda _: object() if has_pip else None)

    assert install_hints.install_command("lupa") == command
