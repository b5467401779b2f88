"""The lint rule that every task has an owner. Ruff cannot ban a method such as `loop.create_task`."""

import ast

import pytest

from tests.support.commands import ROOT

SOURCES = ("kvstore", "cli", "cluster", "jepsen-like/kvjepsen")
EXEMPT = ("kvstore/util/tasks.py", "kvstore/testing/loop.py")
BARE_CALLS = ("create_task", "ensure_future", "shield")


def bare_task_lines(source):
    """The lines that start a task neither through `Tasks` nor in a task group."""
    if not any(word in source for word in (*BARE_CALLS, "asyncio.Task(")):
        return []

    nodes = list(ast.walk(ast.parse(source)))
    groups = {
        ast.unparse(node.optional_vars)
        for node in nodes
        if isinstance(node, ast.withitem) and ast.unparse(node.context_expr) == "asyncio.TaskGroup()"
    }

    def is_bare(node):
        if isinstance(node, ast.Attribute):
            return node.attr in BARE_CALLS and ast.unparse(node.value) not in groups
        if isinstance(node, ast.alias):
            return node.name in BARE_CALLS
        return isinstance(node, ast.Call) and ast.unparse(node.func) == "asyncio.Task"

    return [node.lineno for node in nodes if is_bare(node)]


def test_no_module_starts_a_task_without_an_owner():
    paths = [path.relative_to(ROOT).as_posix() for folder in SOURCES for path in (ROOT / folder).rglob("*.py")]
    found = [
        f"{path}:{line}"
        for path in paths
        if not path.startswith(EXEMPT)
        for line in bare_task_lines((ROOT / path).read_text(encoding="utf-8"))
    ]
    assert found == [], "use Tasks or shielded of kvstore.util.tasks"


@pytest.mark.parametrize(
    "source",
    [
        "self._loop.create_task(work)",
        "asyncio.ensure_future(work)",
        "map(asyncio.create_task, works)",
        "from asyncio import create_task as spawn",
        "asyncio.Task(work)",
        "asyncio.shield(work)",
    ],
)
def test_the_rule_finds_each_form(source):
    assert bare_task_lines(source) == [1]
