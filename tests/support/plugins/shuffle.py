"""`pytest --shuffle=SEED` runs the tests in a random order, which exposes those that depend on others."""

import random

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shuffle", metavar="SEED", help="run the files, and the tests of each file, in a random order")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    def position(item: pytest.Item) -> list[float]:
        file = item.nodeid.partition("::")[0]  # a file's tests stay together, for the fixtures that they share
        return [random.Random(f"{config.option.shuffle} {name}").random() for name in (file, item.nodeid)]

    if config.option.shuffle is not None:
        items.sort(key=position)
