"""Every replicated setting and every internal size has a knob in the simulator, or a reason to have none."""

import importlib
import re
from pathlib import Path

from kvjepsen.simulator.knobs import BOUNDS, PACKAGES, SIZES, TIGHT_LIMITS, draw_knobs, knobs_set, namespaces
from kvstore.model import settings
from kvstore.node import node
from kvstore.node.membership import overview
from kvstore.state.machine import Machine

KNOBS = [*TIGHT_LIMITS, *" ".join([*SIZES.values(), *BOUNDS.values()]).split()]
SIZE = re.compile(r"_(MAX|MIN|KEPT|BYTES|KEYS|NAMES|ENTRIES|RECORDS|AHEAD|INTERVALS)$")
DURATION = re.compile(r"_M?S(_MAX|_MIN)?$")

REASONS = {
}


def sizes():
    """The integer constants that the simulated packages define or use, and that are named like a size."""
    folders = [Path(importlib.import_module(package).__file__).parent for package in PACKAGES]
    source = "\n".join(path.read_text(encoding="utf-8") for folder in folders for path in folder.rglob("*.py"))
    integers = {name for namespace in namespaces() for name, value in namespace.items() if type(value) is int}
    used = integers & set(re.findall(r"\b[A-Z_0-9]+\b", source))
    return {name for name in used if SIZE.search(name) and not DURATION.search(name)}


def test_every_setting_and_size_has_either_a_knob_or_a_reason():
    replicated = {*settings.default_settings(), *settings._AUTH_BOUNDS, *settings._STREAM_BOUNDS}
    replicated |= settings.CLUSTER_SETTING_BOUNDS.keys()
    assert sorted((replicated | sizes()) - set(KNOBS)) == sorted(" ".join(REASONS.values()).split())


def test_each_knob_names_one_constant():
    for name in KNOBS:
        assert len({namespace[name] for namespace in namespaces() if name in namespace}) == 1, name
    assert len(KNOBS) == len(set(KNOBS))


def test_every_knob_is_drawn_within_a_few_seeds():
    assert {name for seed in range(60) for name in draw_knobs(seed, refusals=True)} | set(TIGHT_LIMITS) == set(KNOBS)


def test_knobs_reach_imported_names_and_end_with_their_block():
    def values():
        return overview.DIGEST_EVERY_ENTRIES, node.DIGEST_EVERY_ENTRIES, Machine().settings["tombstones_max"]

    before = values()
    with knobs_set({"DIGEST_EVERY_ENTRIES": 4, "tombstones_max": 2}):
        assert values() == (4, 4, 2)
    assert values() == before
