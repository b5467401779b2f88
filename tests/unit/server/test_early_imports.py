"""The early imports of a starting node have no lasting side effects on the process."""

import os
import sys

import pytest

from kvstore.runtime import early_imports


@pytest.mark.parametrize("configured", [None, "/etc/company.pem"])
def test_rich_library_and_ca_file_are_hidden_only_during_the_imports(
    configured, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = {}

    def record(name: str) -> None:
        seen[name] = sys.modules.get("rich", "importable"), os.environ.get("SSL_CERT_FILE")

    monkeypatch.setattr(early_imports, "import_module", record)
    monkeypatch.delitem(sys.modules, "rich", raising=False)
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    if configured:
        monkeypatch.setenv("SSL_CERT_FILE", configured)

    early_imports.import_libraries()

    assert seen == {"structlog": (None, configured), "aiohttp": ("importable", os.devnull)}
    assert "rich" not in sys.modules
    assert os.environ.get("SSL_CERT_FILE") == configured
