"""Links between pages, and pages cited by code, lead to files and headings that exist."""

import re
from pathlib import Path

import pytest

from tests.support.pages import ROOT, names, prose, read

# External links are not checked: the tests need no network.
EXTERNAL_LINK = re.compile(r"[a-z]+:")


def links(page: str) -> list[str]:
    text = re.sub(r"`[^`\n]*`(?!\])", "", prose(page))
    return [link for link in re.findall(r"\]\(([^)\s]+)\)", text) if not EXTERNAL_LINK.match(link)]


def anchors(page: Path) -> set[str]:
    """The anchors of the headings, as GitHub and GitLab generate them."""
    found: set[str] = set()
    for heading in re.findall(r"(?m)^#+ (.*)$", prose(str(page))):
        name = re.sub(r"[^\w\- ]", "", re.sub(r"[`*]", "", heading).lower()).replace(" ", "-")
        number = 0
        while (anchor := name if not number else f"{name}-{number}") in found:
            number += 1
        found.add(anchor)
    return found


@pytest.mark.parametrize("page", names())
def test_every_link_resolves(page: str) -> None:
    broken = []
    for link in links(page):
        path, _, anchor = link.partition("#")
        target = (ROOT / page).parent / path if path else ROOT / page
        if not target.exists() or (anchor and target.suffix == ".md" and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


def test_links_and_headings_are_found() -> None:
    assert "docs/internals/harness.md" in links("README.md")
    assert "quick-start" in anchors(ROOT / "README.md")


def test_recommended_tests_exist() -> None:
    recommended = re.findall(r"\[`(test_\w+)`\]\((.+?)\)", prose("tests/README.md"))

    assert len(recommended) == 5
    for name, file in recommended:
        assert f"def {name}(" in read(f"tests/{file}")


def test_every_page_is_listed_in_the_index() -> None:
    listed = {(ROOT / "docs" / link.partition("#")[0]).resolve() for link in links("docs/index.md")}
    manual = {ROOT / page for page in names() if page.startswith("docs/") and not page.startswith("docs/examples/")}
    assert manual - listed == {ROOT / "docs/index.md"}


def test_pages_cited_by_code_and_deployment_files_exist() -> None:
    citations = {
        citation
        for folder in ("kvstore", "cli", "cluster", "jepsen-like")
        for file in (ROOT / folder).rglob("*")
        if file.suffix in (".py", ".yml", ".service", ".cfg", ".js", ".json", ".sh")
        for citation in re.findall(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", file.read_text(encoding="utf-8"))
    }

    assert ("docs/runbooks/alerts.md", "kvfsyncslow") in citations
    assert [page for page, _ in citations if not (ROOT / page).is_file()] == []
    assert [(page, anchor) for page, anchor in citations if anchor and anchor not in anchors(ROOT / page)] == []
