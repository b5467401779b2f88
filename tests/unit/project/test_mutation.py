"""The mutation tool plants the bug that it names, and its draws are reproducible."""

import runpy
import shutil
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.mutation import trials
from tests.mutation.changes import changed_mutants
from tests.mutation.mutants import draw, fingerprint, mutants_of, plant

SOURCE = """
def bounded(limit):
    def add(items, item):
        if len(items) < limit:
            items.append(item)
        return items

    return add
"""


@pytest.fixture
def module(tmp_path):
    path = tmp_path / "module.py"
    path.write_text(SOURCE, encoding="utf-8")
    return path


@pytest.mark.parametrize(
    ("change", "result"),
    [("-> False and len(items) < limit", []), ("-> len(items) <= limit", ["a", "b"]), ("append(item) -> removed", [])],
    ids=["condition", "comparison", "statement"],
)
def test_planted_bug_reaches_existing_and_new_closures(module, change, result):
    bounded = runpy.run_path(str(module))["bounded"]
    existing = bounded(1)
    assert existing(existing([], "a"), "b") == ["a"]

    (mutant,) = [each for each in mutants_of(module) if str(each).endswith(change)]
    plant(mutant, [bounded, existing])
    assert [add(add([], "a"), "b") for add in (existing, bounded(1))] == [result, result]


def test_dropped_keyword_argument_leaves_the_others_in_place(module):
    module.write_text("def bounds(end):\n    return lambda: dict(start='a', end=end, level='all')", encoding="utf-8")
    bounds = runpy.run_path(str(module))["bounds"]
    existing = bounds("b")

    (mutant,) = [each for each in mutants_of(module) if str(each).endswith("end=end -> removed")]
    plant(mutant, [bounds, existing])
    assert existing() == bounds("b")() == {"start": "a", "level": "all"}


def test_new_code_changes_neither_the_ids_nor_the_order_of_other_mutants(module):
    before = [mutant.id for mutant in draw(mutants_of(module), seed=1)]
    module.write_text(f"def following(number):\n    return number + 1\n{SOURCE}", encoding="utf-8")
    after = [mutant.id for mutant in draw(mutants_of(module), seed=1)]
    assert (len(set(before)), len(set(after))) == (3, 5)
    assert [each for each in after if each in before] == before


def test_coverage_is_reused_only_for_the_same_mutants(module):
    mutants = list(mutants_of(module))
    assert fingerprint(mutants) == fingerprint(reversed(mutants))

    module.write_text(SOURCE.replace("append", "extend"), encoding="utf-8")
    assert fingerprint(mutants) != fingerprint(mutants_of(module))


def test_line_is_covered_by_every_test_that_runs_it(module, monkeypatch):
    module.write_text("def run():\n    print()\n", encoding="utf-8")
    run = runpy.run_path(str(module))["run"]
    (mutant,) = mutants_of(module)
    monkeypatch.setattr(trials, "_in_child", lambda work: list(work()))  # this process has threads, so it must not fork
    monkeypatch.setattr(trials, "_passes", lambda *_: run() is None)

    measured = trials.measure_coverage([Mock(nodeid="first"), Mock(nodeid="second")], [mutant])
    assert {test: lines for test, _, lines in measured} == {"first": [mutant.line_id], "second": [mutant.line_id]}


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_only_changed_lines_and_new_files_are_mutated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    source = "def run():\n  first()\n  second()\n  third(\n    2)\n  fourth()\n  fifth()\n"
    for name in ("unchanged.py", "edited.py"):
        Path(name).write_text(source, encoding="utf-8")
    subprocess.run(["git", "init", "-q"], check=True)
    subprocess.run(["git", "add", "."], check=True)
    tree = subprocess.check_output(["git", "write-tree"], encoding="utf-8").strip()

    edited = source.replace("  second()\n", "").replace("2", "3") + "  sixth()\n  seventh()\n"
    Path("edited.py").write_text(edited, encoding="utf-8")
    Path("new.py").write_text("def run():\n  new()\n", encoding="utf-8")

    mutants = changed_mutants(sorted(Path().glob("*.py")), tree)
    assert [mutant.original.value.func.id for mutant in mutants] == ["third", "sixth", "seventh", "new"]


@pytest.mark.parametrize(
    ("fails_with_bug", "fails_without", "killer"),
    [([True, True], False, "test"), ([True, False], False, None), ([True, True], True, None)],
    ids=["caught", "flaky", "broken"],
)
def test_only_a_repeated_failure_that_needs_the_bug_is_a_catch(monkeypatch, fails_with_bug, fails_without, killer):
    outcomes = iter(fails_with_bug)

    def first_failure(_tests, plant=None, _time_factor=1):
        fails = next(outcomes) if plant else fails_without
        return 0 if fails else None

    monkeypatch.setattr(trials, "_first_failure", first_failure)
    assert trials.find_killer([trials.TimedTest(Mock(nodeid="test"), 1.0)], Mock()) == killer
