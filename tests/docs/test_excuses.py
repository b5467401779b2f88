"""The harness accepts a violation only where the manual allows it, and "What is not promised" leads to each place."""

import os
import re
from pathlib import Path

import pytest

import kvjepsen
from kvjepsen.checking.excuses import NOT_PROMISED, Excuse
from tests.support import pages


def text_of(section):
    """The text of `page` or `page#anchor`, on one line."""
    page, _, anchor = section.partition("#")
    text = pages.read(f"docs/{page}")
    if anchor:
        (text,) = (part for part in text.split("\n## ") if part.lower().replace(" ", "-").startswith(f"{anchor}\n"))
    return " ".join(text.split())


@pytest.mark.parametrize("excuse", Excuse, ids=lambda excuse: excuse.name)
def test_manual_has_the_sentence_of_the_excuse(excuse):
    assert excuse.sentence in text_of(excuse.section)


def test_what_is_not_promised_links_to_the_section_of_every_excuse():
    page = Path(NOT_PROMISED.partition("#")[0])
    links = re.findall(r"\]\((.*?)\)", text_of(NOT_PROMISED))
    linked = {f"{page}{link}" if link.startswith("#") else os.path.normpath(page.parent / link) for link in links}
    assert {excuse.section for excuse in Excuse} - linked == {NOT_PROMISED}


def test_every_excuse_is_used():
    files = (path for path in Path(kvjepsen.__file__).parent.rglob("*.py") if path.name != "excuses.py")
    used = {name for path in files for name in re.findall(r"\bExcuse\.([A-Z_]+)", path.read_text(encoding="utf-8"))}
    assert used == set(Excuse.__members__)
