"""docs/reference/python-api.md is current, and covers the whole public client."""

import ast
import inspect
import re

from kvstore import client
from tests.support.pages import blocks, read
from tests.tools import client_reference

PAGE = "docs/reference/python-api.md"


def test_page_is_up_to_date() -> None:
    assert read(PAGE) == client_reference.page(), "run `make generate`"


def test_every_method_is_described_and_has_an_asyncio_form() -> None:
    page = read(PAGE)
    for name in dir(client.Client):
        if callable(getattr(client.Client, name)) and not name.startswith("_"):
            assert re.search(rf"### Client\.{name}\n\n```[^`]+```\n\n[^#\n]", page), name
            assert hasattr(client.AsyncClient, name)


def test_introduction_names_the_methods_without_a_timeout() -> None:
    methods = {name: method for name, method in inspect.getmembers(client.Client, callable) if not name.startswith("_")}
    without = {name for name, method in methods.items() if "timeout_s" not in inspect.signature(method).parameters}

    assert without - {"from_env", "from_profile", "from_url"} == {"close", "mirror"}


def test_signatures_are_valid_python() -> None:
    for block in blocks(PAGE):
        ast.parse(f"def {block.text.strip()}: ..." if block.rest == "signature" else block.text)
