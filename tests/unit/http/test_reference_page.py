"""`/docs`: the API as a page."""

import re
from html.parser import HTMLParser

from kvstore.http import openapi
from kvstore.http.routes import ROUTES

VOID_ELEMENTS = {"meta", "br", "link"}


class PageParser(HTMLParser):
    def __init__(self, text: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.ids: list[str] = []
        self.links: list[str] = []
        self.words: list[str] = []
        self.feed(text)
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag not in VOID_ELEMENTS:
            self.open.append(tag)
        attributes = dict(attrs)
        self.ids += [attributes["id"] or ""] if "id" in attributes else []
        self.links += [attributes[name] or "" for name in ("href", "src") if name in attributes]

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.words.append(data)


def test_page_has_every_route_and_no_broken_links() -> None:
    text = openapi.reference_page().decode()
    page = PageParser(text)
    assert page.open == []
    assert len(set(page.ids)) == len(page.ids)

    for route in ROUTES:
        heading = rf">{route.method}</span><span class=\"path\">{re.escape(route.path)}</span>"
        assert re.search(heading, text), route.path

    assert {link for link in page.links if link.startswith("#")} <= {f"#{each}" for each in page.ids}
    assert [link for link in page.links if not link.startswith("#")] == ["/openapi.json"]
    assert "shape-ProblemBody" in page.ids


def test_page_has_no_external_resources_or_scripts() -> None:
    text = openapi.reference_page().decode()
    assert "default-src 'none'" in text
    assert not re.search(r"https?://|<script|javascript:|@import|url\(", text)


def test_schema_is_described_in_words() -> None:
    assert openapi._type({"type": "integer", "minimum": 1, "maximum": 2_000, "default": 7}) == (
        "a whole number, 1 to 2,000; <code>7</code> if not given"
    )
    assert openapi._type({"anyOf": [{"enum": ["a<b", "c"]}, {"type": "null"}]}) == (
        "<code>a&lt;b</code> or <code>c</code> or <code>null</code>"
    )
    assert openapi._type({"type": "array", "items": {"$ref": "#/components/schemas/LeaseBody"}}) == (
        'a list of <a href="#shape-LeaseBody">LeaseBody</a>'
    )
