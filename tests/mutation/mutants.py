"""Finds the possible one-line bugs of a module, and plants one in the running process. No file is changed."""

import ast
import copy
import gc
import hashlib
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import CodeType, FunctionType
from typing import NamedTuple

_OTHER_OPERATOR = {
    ast.Lt: ast.LtE,
    ast.LtE: ast.Lt,
    ast.Gt: ast.GtE,
    ast.GtE: ast.Gt,
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
    ast.Is: ast.IsNot,
    ast.IsNot: ast.Is,
    ast.In: ast.NotIn,
    ast.NotIn: ast.In,
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
    ast.And: ast.Or,
    ast.Or: ast.And,
}


class Mutant(NamedTuple):
    """`replacement` takes the place of `original`. `id` and `line_id` stay the same when other lines are edited."""

    id: str
    path: Path
    function: str
    line_id: int
    original: ast.AST
    replacement: ast.AST

    def __str__(self) -> str:
        after = "removed" if isinstance(self.original, ast.stmt | ast.keyword) else ast.unparse(self.replacement)
        return f"{self.id} {self.path}:{self.original.lineno} {self.function}: {ast.unparse(self.original)} -> {after}"


def _with(node: ast.AST, **fields: object) -> ast.AST:
    changed = copy.copy(node)
    vars(changed).update(fields)
    return changed


def _changes(node: ast.AST) -> Iterator[tuple[ast.AST, ast.AST]]:
    """Pairs of an original and its replacement.

    Removed code stays in a dead branch, because new code for a function must have the same free variables.
    """
    match node:
        case (
            ast.Expr(value=ast.Call() | ast.Await())
            | ast.Assign(targets=[ast.Attribute() | ast.Subscript()])
            | ast.AugAssign()
            | ast.Delete()
        ):
            yield node, ast.If(ast.Constant(False), [node], [])
        case ast.keyword(arg=str(), value=value):
            yield node, ast.keyword(None, ast.IfExp(ast.Constant(False), value, ast.Dict([], [])))  # **{}
        case ast.If(test=test) | ast.IfExp(test=test):
            yield test, ast.BoolOp(ast.And(), [ast.Constant(False), test])
        case ast.Compare(ops=[first, *others]):
            yield node, _with(node, ops=[_OTHER_OPERATOR[type(first)](), *others])
        case ast.BoolOp(op=op) | ast.BinOp(op=ast.Add() | ast.Sub() as op):
            yield node, _with(node, op=_OTHER_OPERATOR[type(op)]())
        case ast.UnaryOp(op=ast.Not()):
            yield node, node.operand
        case ast.Constant(value=bool(value)):
            yield node, ast.Constant(not value)
        case ast.Constant(value=0 | 1 as value):
            yield node, ast.Constant(1 - value)


def _is_exempt(node: ast.AST, function: str) -> bool:
    """Assertions, logging and messages decide nothing. Removing an attribute's initial value would only crash."""
    match node:
        case ast.Assert() | ast.JoinedStr() | ast.arguments():
            return True
        case ast.Expr(value=ast.Call(func=ast.Attribute(value=ast.Name(id="log" | "_log")))):
            return True
    return isinstance(node, ast.Assign) and function.endswith("__init__")


def _children(node: ast.AST) -> Iterable[ast.AST]:
    match node:
        case ast.Call(func=ast.Name(id="zip")):
            return node.args  # its keyword `strict` is an assertion
    return ast.iter_child_nodes(node)


def _walk(node: ast.AST, function: str) -> Iterator[ast.AST]:
    if not _is_exempt(node, function):
        yield node
        for child in _children(node):
            yield from _walk(child, function)


def _nodes_in_functions(scope: ast.Module | ast.ClassDef, prefix: str = "") -> Iterator[tuple[str, ast.AST]]:
    for definition in scope.body:
        if isinstance(definition, ast.ClassDef):
            yield from _nodes_in_functions(definition, f"{prefix}{definition.name}.")
        elif isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef):
            name = prefix + definition.name
            yield from ((name, node) for statement in definition.body for node in _walk(statement, name))


def mutants_of(path: Path) -> Iterator[Mutant]:
    """Every mutant of the functions in the module at `path`."""
    source = path.read_text(encoding="utf-8")
    lines = source.splitlines()
    seen = Counter[str]()
    for function, node in _nodes_in_functions(ast.parse(source)):
        for original, replacement in _changes(node):
            line = f"{path} {function} {lines[original.lineno - 1].strip()}"
            seen[line] += 1
            yield Mutant(_digest(line, seen[line]), path, function, zlib.crc32(line.encode()), original, replacement)


def draw(mutants: Iterable[Mutant], seed: int) -> list[Mutant]:
    """The mutants in a random order, in which adding or removing some does not reorder the others."""
    return sorted(mutants, key=lambda mutant: _digest(mutant.id, seed))


def fingerprint(mutants: Iterable[Mutant]) -> str:
    """A name for this set of mutants. Coverage that was measured for another set may lack their lines."""
    ids = sorted(mutant.id for mutant in mutants)
    return _digest(" ".join(ids), len(ids))


def _digest(text: str, number: int) -> str:
    return hashlib.sha256(f"{text} {number}".encode()).hexdigest()[:10]


class _Replacer(ast.NodeTransformer):
    def __init__(self, mutant: Mutant) -> None:
        self._mutant = mutant

    def visit(self, node: ast.AST) -> ast.AST:
        original = self._mutant.original
        if type(node) is type(original) and all(vars(node)[name] == vars(original)[name] for name in node._attributes):
            return ast.copy_location(self._mutant.replacement, node)
        return self.generic_visit(node)


def _code_pairs(old: CodeType, new: CodeType) -> Iterator[tuple[CodeType, CodeType]]:
    """The corresponding code objects of two versions of a module, where they differ."""
    if old != new:
        yield old, new
        nested = [[each for each in code.co_consts if isinstance(each, CodeType)] for code in (old, new)]
        if len(nested[0]) == len(nested[1]):  # otherwise the compiler has dropped a lambda in a dead branch
            for pair in zip(*nested, strict=True):
                yield from _code_pairs(*pair)


def all_functions() -> list[FunctionType]:
    """Every function object of this process."""
    gc.unfreeze()  # `get_objects` leaves frozen objects out
    functions = [each for each in gc.get_objects() if type(each) is FunctionType]
    gc.freeze()
    return functions


def plant(mutant: Mutant, functions: Iterable[FunctionType]) -> None:
    """Replace the code of the affected ones among its module's `functions`, so that every reference sees the bug."""
    source = mutant.path.read_text(encoding="utf-8")
    filename = str(mutant.path.absolute())
    mutated = ast.fix_missing_locations(_Replacer(mutant).visit(ast.parse(source)))
    replacements = dict(_code_pairs(compile(source, filename, "exec"), compile(mutated, filename, "exec")))

    affected = [each for each in functions if each.__code__ in replacements]
    assert affected or not replacements, f"{mutant.path} is not imported, or has changed since"
    for function in affected:
        function.__code__ = replacements[function.__code__]
