"""The manual builds as a site without warnings, has a search index, and loads nothing from other hosts."""

import re
from pathlib import Path

import pytest

from tests.support.pages import names
from tests.tools import manual_site


@pytest.mark.long
def test_site_is_complete_searchable_and_self_contained(tmp_path: Path) -> None:
    manual_site.build(tmp_path)
    pages = {path: path.read_text(encoding="utf-8") for path in tmp_path.rglob("index.html")}

    for name in names():
        if name.startswith("docs/"):
            folder = re.sub(r"(index|README)?\.md$", "", name.removeprefix("docs/"))
            assert tmp_path / folder / "index.html" in pages

    for path, html in pages.items():
        assert "```" not in html, f"{path}: a fence was not rendered"
        assert re.findall(r'<(?:script|link|img)\b[^>]*\b(?:src|href)="(?:\w+:)?//[^"]*', html) == []
    assert "runbooks/majority-lost/" in (tmp_path / "search.json").read_text(encoding="utf-8")
