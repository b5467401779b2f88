"""A program that follows the manual of the last release keeps working: its names exist, and are used the same way.

`tests/golden/public/` lists these names, one per line, with words that describe each one's use. What the manual does
not show may change freely.
"""

import ast
import re
import runpy
import sys
import warnings
from pathlib import Path

import pytest

from kvstore import __version__
from tests.support import pages
from tests.support.commands import ROOT
from tests.support.public_names import GOLDEN, MODULES, TABLES, Table, documented, parse, released, text

FAILURE_ADVICE = (
    "The manual of the last release shows this. If users gain from the break, make the old form fail loudly, give the "
    "upgrade step in CHANGELOG.md, and change its lines in tests/golden/public/. Add no alias."
)

# These words put a requirement on the caller, so they may be removed but not added. "await" may not change at all. All
# other words may be added but not removed.
RESTRICTING_WORDS = ("required", "gives ", "await")


# -- the rule


def incompatibilities(before: Table, now: Table) -> list[str]:
    """The uses that worked with `before` and no longer do, each with its name."""
    found = []
    for name, words in before.items():
        if name not in now:
            found.append(f"{name}: is gone")
            continue
        for word in sorted(words - now[name]):
            if word.startswith("("):
                signature = next((each for each in now[name] if each.startswith("(")), None)
                problems = ["cannot be called any more"] if signature is None else signature_breaks(word, signature)
                found += [f"{name}: {problem}" for problem in problems]
            elif word == "await" or not word.startswith(RESTRICTING_WORDS):
                found.append(f"{name}: was {word!r}, and is not now")
        found += [
            f"{name}: is {word!r} now" for word in sorted(now[name] - words) if word.startswith(RESTRICTING_WORDS)
        ]

    for name in sorted(now.keys() - before.keys()):
        if "required" in now[name] and _parent_of(name, now) in before:
            found.append(f"{name}: is new and required, so that what was sent before is refused")
    return found


def _parent_of(name: str, table: Table) -> str:
    """The parent of `name`: the longest other name that is a prefix of it."""
    ends = [at for at, char in enumerate(name) if char in " .?[(" and name[:at].rstrip() in table]
    return name[: ends[-1]].rstrip() if ends else ""


def signature_breaks(before: str, now: str) -> list[str]:
    """The calls that the parameters `before` accept and `now` do not; both are written as in a `def`."""
    old = _parameters(before)
    new = _parameters(now)
    found = []
    for index, (name, optional) in enumerate(_positional(old)):
        positional_only = index < len(old.posonlyargs)
        new_positional = _positional(new)
        if index >= len(new_positional):
            if not new.vararg or not positional_only:
                found.append(f"parameter {name!r} is no longer number {index + 1}")
        elif not positional_only and (new_positional[index][0] != name or index < len(new.posonlyargs)):
            found.append(f"parameter {name!r} is no longer number {index + 1}, or has another name")
        elif optional and not new_positional[index][1]:
            found.append(f"parameter {name!r} has no default any more")

    by_name = _by_name(new)
    for name, optional in _by_name(old).items():
        if name not in by_name:
            found.append(f"parameter {name!r} is gone")
        elif optional and not by_name[name]:
            found.append(f"parameter {name!r} has no default any more")

    known = {name for name, _ in _positional(old)} | _by_name(old).keys()
    positional_count = len(_positional(old))
    needed = [name for name, optional in _positional(new)[positional_count:] if not optional]
    needed += [each.arg for each, default in zip(new.kwonlyargs, new.kw_defaults, strict=True) if default is None]
    found += [f"parameter {name!r} is new and has no default" for name in needed if name not in known]

    if old.vararg and (not new.vararg or len(_positional(new)) > positional_count):
        found.append(f"*{old.vararg.arg} does not take what it took")
    if old.kwarg and not new.kwarg:
        found.append(f"**{old.kwarg.arg} is gone")
    return list(dict.fromkeys(found))


def _parameters(signature: str) -> ast.arguments:
    (function,) = ast.parse(f"def function{signature}: ...").body
    assert isinstance(function, ast.FunctionDef)
    return function.args


def _positional(parameters: ast.arguments) -> list[tuple[str, bool]]:
    """(name, has a default) for each positional parameter, in order."""
    every = [*parameters.posonlyargs, *parameters.args]
    first = len(every) - len(parameters.defaults)
    return [(each.arg, index >= first) for index, each in enumerate(every)]


def _by_name(parameters: ast.arguments) -> dict[str, bool]:
    """Maps each parameter that can be passed by keyword to whether it has a default."""
    named = dict(_positional(parameters)[len(parameters.posonlyargs) :])
    pairs = zip(parameters.kwonlyargs, parameters.kw_defaults, strict=True)
    return named | {each.arg: default is not None for each, default in pairs}


@pytest.mark.parametrize(
    ("before", "now"),
    [
        ("(a)", "()"),
        ("(a)", "(b)"),
        ("(a)", "(*, a)"),
        ("(a)", "(a, /)"),
        ("(a, b)", "(b, a)"),
        ("(a, b=...)", "(a, c=..., b=...)"),
        ("(a=...)", "(a)"),
        ("(*, a=...)", "(*, a)"),
        ("(*, a)", "()"),
        ("(a)", "(a, b)"),
        ("(a)", "(a, *, b)"),
        ("(a, /)", "()"),
        ("(*args)", "()"),
        ("(*args)", "(a=..., *args)"),
        ("(**more)", "()"),
    ],
)
def test_incompatible_signature_change_is_detected(before: str, now: str) -> None:
    assert len(signature_breaks(before, now)) >= 1


@pytest.mark.parametrize(
    ("before", "now"),
    [
        ("(a, b=..., *, c=...)", "(a, b=..., *, c=...)"),
        ("(a)", "(a, b=...)"),
        ("(a)", "(a, *, b=...)"),
        ("(a)", "(a=...)"),
        ("(*, a)", "(a=...)"),
        ("(a, /)", "(b)"),
        ("(a, /)", "(*args)"),
        ("(a)", "(a, *args, **more)"),
    ],
)
def test_more_permissive_signature_is_compatible(before: str, now: str) -> None:
    assert signature_breaks(before, now) == []


def test_comparison_detects_incompatible_changes_to_names_and_options() -> None:
    before = parse("kv put\nkv put --level | default quorum | takes all | takes one\nkv put argument 1 | required\n")
    assert incompatibilities(before, before) == []

    more = "kv get\nkv get argument 1 | required\nkv put --new\nkv put --level | takes two\n"
    added = {name: words | before.get(name, frozenset()) for name, words in (before | parse(more)).items()}
    assert incompatibilities(before, added) == []
    assert incompatibilities(before, before | parse("kv put argument 1")) == []

    assert incompatibilities(before, before | parse("kv put argument 2 | required")) == [
        "kv put argument 2: is new and required, so that what was sent before is refused"
    ]
    assert incompatibilities(before, before | parse("kv put --level | default one | required | takes all")) == [
        "kv put --level: was 'default quorum', and is not now",
        "kv put --level: was 'takes one', and is not now",
        "kv put --level: is 'required' now",
    ]
    assert incompatibilities(before, {name: words for name, words in before.items() if "--level" not in name}) == [
        "kv put --level: is gone"
    ]


def test_responses_may_only_gain_fields() -> None:
    before = parse("GET /a\nGET /a 200 .n | always | gives integer\nf | (a) | await\ng | (a)\n")
    worse = parse("GET /a\nGET /a 200 .n | gives integer | gives null\nf | (a)\ng | (b) | await\n")
    assert incompatibilities(before, worse) == [
        "GET /a 200 .n: was 'always', and is not now",
        "GET /a 200 .n: is 'gives null' now",
        "f: was 'await', and is not now",
        "g: parameter 'a' is no longer number 1, or has another name",
        "g: parameter 'a' is gone",
        "g: is 'await' now",
    ]

    extended = before | parse("GET /a 200 .m | always | gives string\nPOST /b\nPOST /b ?c | required")
    assert incompatibilities(before, extended) == []


def test_only_documented_names_are_recorded() -> None:
    names = ["kvstore.client.Client.put", "kvstore.client.Client.inner", "kvstore.client.Pool.put", "kvstore.limits.A"]
    manual = "The inner Pool of `kvstore.client`, and `limits.B`.\n### Client.put\n"
    assert list(documented(dict.fromkeys(names, frozenset()), manual)) == names[:1]


# -- the product


def test_the_names_of_this_version_are_recorded() -> None:
    assert (GOLDEN / "VERSION").read_text().strip() == __version__, "run: python -m tests.support.public_names"


@pytest.mark.parametrize("kind", TABLES)
def test_released_api_is_still_present_and_compatible(kind: str) -> None:
    before = released(kind)
    assert parse(text(before)) == before
    assert len(before) > 40
    problems = incompatibilities(before, TABLES[kind]())
    assert not problems, "\n".join([FAILURE_ADVICE, *problems])


# Each module that the manual runs with `python -m`: arguments, and a part of its output.
RUNNABLE_MODULES = {
    "kvstore.config": ([], "# Configuration"),
    "kvstore.telemetry": ([], "kv_node_info"),
    "kvstore.redis": ([], "| `GET"),
    "kvstore.write_failures": ([], "| "),
    "kvcli": (["--help"], "Usage: "),
    "kvcli.quickstart": (["--help"], "quickstart"),
    "kvcli.reference": ([], "# The command line"),
    "kvjepsen.crashloop": (["--help"], "--kills"),
    "kvjepsen.figure8": (["--help"], "--times"),
}


@pytest.mark.parametrize("module", RUNNABLE_MODULES)
def test_entry_point_modules_can_be_started(
    module: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    arguments, output = RUNNABLE_MODULES[module]
    _run_module(module, arguments, monkeypatch)
    assert output in capfd.readouterr().out


def test_every_module_that_the_manual_uses_is_checked_for_compatibility() -> None:
    examples = [path.read_text(encoding="utf-8") for path in (ROOT / "docs/examples").rglob("*.py")]
    manual = "\n".join([*map(pages.read, pages.names()), *examples])
    imported = set(re.findall(r"(?m)^(?:>>> |\s*)(?:from|import) (kv[a-z]+[\w.]*)", manual))
    started = set(re.findall(r"python -m (kv[a-z]+[\w.]*\w)", manual))
    assert {"kvstore.client", "kvfleet.deployments"} <= imported <= MODULES.keys()
    assert {"kvjepsen.figure8"} <= started <= {*RUNNABLE_MODULES, "kvstore.http"}  # the next test runs that one


def test_call_table_generator_updates_a_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = tmp_path / "http-api.md"
    page.write_text((ROOT / "docs/reference/http-api.md").read_text(encoding="utf-8"), encoding="utf-8")
    _run_module("kvstore.http", [str(page)], monkeypatch)
    assert "/v1/kv/{key}" in page.read_text(encoding="utf-8")


def _run_module(module: str, arguments: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs a module as `python -m` does, but in this process, where most imports are already loaded."""
    monkeypatch.setattr(sys, "argv", [module, *arguments])
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", RuntimeWarning)  # the warning that the module is already imported
        try:
            runpy.run_module(module, run_name="__main__")
        except SystemExit as error:
            code = error.code
        else:
            code = None
    assert not code


@pytest.mark.parametrize(
    "path", ["kvstore/redis/client.py", "jepsen-like/kvjepsen/scenarios", "jepsen-like/kvjepsen/held_disk.py"]
)
def test_documented_files_keep_their_paths(path: str) -> None:
    assert (ROOT / path).exists(), f"{path}: {FAILURE_ADVICE}"
