"""The public names that programs, scripts and dashboards may depend on, collected from the product.

Each kind of name is a table that maps a name to words describing its use (see
`tests/unit/project/test_public_names.py`). The released tables are in `tests/golden/public/`. `python -m
tests.support.public_names` replaces them by what the manual shows. Run it only when a version is released.
"""

import ast
import asyncio
import builtins
import importlib
import inspect
import re
import textwrap
import typing
from collections.abc import Callable, Iterator
from enum import Enum
from pathlib import Path
from types import ModuleType
from typing import Any

import click
import hiredis
import msgspec
from click.testing import CliRunner

import kvstore.redis
from kvcli.main import cli
from kvcli.reference import walk
from kvstore.client import config as client_config
from kvstore.config.settings import SETTINGS
from kvstore.http import openapi
from kvstore.model.settings import ALL_SETTING_BOUNDS
from kvstore.redis import RedisServer
from kvstore.redis.commands import COMMANDS
from kvstore.telemetry.metric_table import ROWS
from kvstore.telemetry.metrics import Metrics
from tests.support import pages
from tests.support.commands import ROOT
from tests.support.servers.memory_store import MemoryStore

GOLDEN = Path(__file__).resolve().parents[1] / "golden" / "public"

Table = dict[str, frozenset[str]]

# `from kvjepsen.checking import bank`, then `bank.check(history)`.
CHECKERS = re.findall(
    r"\w+",
    "agreement appends bank counter durability leases levels replicas revisions sessions set_full staleness written",
)
# The public modules with their public names; None means all names without a leading underscore.
MODULES: dict[str, tuple[str, ...] | None] = {
    "kvstore.client": None,
    "kvstore.client.txn": None,
    "kvstore.errors": None,
    "kvstore.limits": None,
    "kvstore.availability": None,
    "kvstore.testing": None,
    "kvstore.client.tables": None,
    "kvstore.client.pydantic_settings": ("KvSettingsSource",),
    "kvstore.huey": None,
    "kvcluster.faults": None,
    "kvcluster.pytest_plugin": None,
    "kvfleet.client": None,
    "kvfleet.deployments": None,
    "kvfleet.releases": None,
    "kvfleet.scaling": None,
    "kvjepsen.records": None,
    "kvjepsen.formats": None,
    "kvjepsen.checker": None,
    "kvjepsen.checking": None,
    **{f"kvjepsen.checking.{name}": ("check",) for name in CHECKERS},
}
# Classes that users receive but never import. They are identified by their source, since their own names may change.
RETURNED_CLASSES = (
    "kvstore.client.AsyncClient.add_member()",
    "kvstore.client.AsyncClient.add_member().members",
    "kvstore.client.AsyncClient.get()",
    "kvstore.client.AsyncClient.get().stamp",
    "kvstore.client.AsyncClient.receipt()",
    "kvstore.client.WriteResult.level",
    "kvstore.client.txn.value()",
    "kvcluster.pytest_plugin.ClusterFactory.__call__()",
    "kvjepsen.checker.Linearizability.verdict",
    *(f"kvjepsen.checking.{name}.check()" for name in CHECKERS),
)
PACKAGES = ("kvstore", "kvcli", "kvcluster", "kvfleet", "kvjepsen")
# Methods that syntax invokes: `with`, `for`, `await`, comparisons and so on.
SPECIAL_METHODS = {
    f"__{name}__"
    for name in re.findall(
        r"\w+", "enter exit aenter aexit iter next aiter anext await call len getitem contains eq ne lt gt"
    )
}
ERROR_ATTRIBUTES = ("code", "status", "exit_code", "default_outcome")


# -- Python


def python(*, everything: bool = True) -> Table:
    """The classes, functions and constants of the public modules. `everything` includes imported and inherited names,
    which keep a released name usable but are not promised themselves.
    """
    found: Table = {}
    modules = {name: module for name in MODULES if (module := _module(name))}
    named = {
        f"{path}.{name}": getattr(module, name)
        for path, module in modules.items()
        for name in MODULES[path] or _names(module, everything=everything)
        if hasattr(module, name)
    }

    bases: dict[int, set[str]] = {id(each): {name} for name, each in vars(builtins).items() if each is not object}
    for name, each in named.items():
        bases.setdefault(id(each), set()).add(name)

    returned = {path: cls for path in RETURNED_CLASSES if (cls := _returned_class(path))}
    for name, each in (named | returned).items():
        if inspect.isclass(each):
            found |= _class(name, each, bases, everything=everything)
        else:
            found[name] = _signature_words(each) if inspect.isfunction(each) else frozenset()
    return found | dict.fromkeys(modules, frozenset())


def _module(name: str) -> ModuleType | None:
    """Import a module. Returns None if it does not exist; its names are then reported as missing one by one."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as missing:
        if missing.name and name.startswith(missing.name):
            return None
        raise


def _names(module: ModuleType, *, everything: bool) -> Iterator[str]:
    """The names that `module` defines or declares as exports."""
    if everything:
        # `dir` may miss the exports that a module imports lazily.
        return (name for name in {*dir(module), *getattr(module, "__all__", ())} if not name.startswith("_"))
    if hasattr(module, "__all__"):
        return iter(module.__all__)

    defined = set()
    for node in ast.parse(inspect.getsource(module)).body:
        if isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            defined |= {target.id for target in targets if isinstance(target, ast.Name)}
        elif isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            defined.add(node.name)
    return (name for name in defined if not name.startswith("_"))


def _returned_class(path: str) -> type | None:
    """The return type of a method (if `path` ends in "()") or the type of an attribute. None if it does not exist."""
    owner, _, member = path.removesuffix("()").rpartition(".")
    if owner in RETURNED_CLASSES:
        holder: Any = _returned_class(owner)
    elif owner in MODULES:
        holder = _module(owner)
    else:
        module, _, name = owner.rpartition(".")
        holder = getattr(_module(module), name, None)

    attribute = inspect.getattr_static(holder, member, None)
    getter = None
    if isinstance(attribute, property):
        getter = attribute.fget
    elif path.endswith("()"):
        getter = getattr(holder, member, None)

    hints = typing.get_type_hints(getter or holder) if holder else {}
    found = _classes(hints.get("return" if getter else member))
    return found.pop() if len(found) == 1 else None


def _classes(hint: Any) -> set[type]:
    """The classes of this project that occur in a type."""
    if inspect.isclass(hint) and hint.__module__.split(".")[0] in PACKAGES:
        return {hint}
    return set().union(*(_classes(each) for each in typing.get_args(hint)))


def _class(path: str, cls: type, bases: dict[int, set[str]], *, everything: bool) -> Table:
    ancestors = {f"is {name}" for base in cls.__mro__[1:] for name in bases.get(id(base), ())}
    facts = {
        f"{name} {getattr(cls, name)}" for name in ERROR_ATTRIBUTES if issubclass(cls, Exception) and hasattr(cls, name)
    }
    constructor = _signature_words(cls) if _has_public_constructor(path, cls) else set()
    found = {path: frozenset(ancestors | facts | constructor)}

    for base in cls.__mro__:
        recorded_elsewhere = base is not cls and id(base) in bases
        if not everything and (recorded_elsewhere or base.__module__.split(".")[0] not in PACKAGES):
            continue
        members = {*vars(base), *inspect.get_annotations(base), *_instance_attributes(base)}
        for name in members:
            if name.startswith("_") and name not in SPECIAL_METHODS:
                continue
            attribute = inspect.getattr_static(cls, name, None)
            method = inspect.isroutine(attribute) or isinstance(attribute, classmethod | staticmethod)
            has_signature = name == "__call__" or name not in SPECIAL_METHODS
            found[f"{path}.{name}"] = (
                _signature_words(attribute, method=not isinstance(attribute, staticmethod))
                if method and has_signature
                else frozenset()
            )
    return found


def _has_public_constructor(path: str, cls: type) -> bool:
    """Whether users create instances by calling the class, and the project defines that constructor."""
    if path in RETURNED_CLASSES or issubclass(cls, Enum) or getattr(cls, "_is_protocol", False):
        return False
    own = [vars(base) for base in cls.__mro__ if base.__module__.split(".")[0] in PACKAGES]
    return issubclass(cls, msgspec.Struct) or any("__init__" in each or "__new__" in each for each in own)


def _instance_attributes(cls: type) -> Iterator[str]:
    """The instance attributes that the constructor assigns."""
    constructor = vars(cls).get("__init__")
    if not inspect.isfunction(constructor) or constructor.__module__.split(".")[0] not in PACKAGES:
        return
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(constructor)))
    except OSError, TypeError:  # generated by a decorator
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self":
            yield node.attr


def _signature_words(function: Any, *, method: bool = False) -> frozenset[str]:
    """The function's signature with ... for each default, and "await" if its result is awaited."""
    function = getattr(function, "__func__", function)
    try:
        parameters = list(inspect.signature(function).parameters.values())
    except ValueError, TypeError:  # of the standard library, written in C
        return frozenset({"(*args, **kwargs)"})

    parameters = parameters[1:] if method else parameters
    empty = inspect.Parameter.empty
    written = inspect.Signature(
        [each.replace(annotation=empty, default=empty if each.default is empty else ...) for each in parameters]
    )
    text = str(written).replace("Ellipsis", "...")

    returns = str(getattr(function, "__annotations__", {}).get("return", ""))
    returns_awaitable = re.match(r"(\w+\.)*(Awaitable|Coroutine)\b", returns)
    awaited = inspect.iscoroutinefunction(inspect.unwrap(function)) or returns_awaitable
    return frozenset({text, "await"} if awaited else {text})


# -- the command line


def command_line() -> Table:
    """Commands with their arguments in order, every spelling of their options, and the environment variables."""
    found: Table = {}
    for path, command, _ in walk():
        name = f"kv {path}".strip()
        found[name] = frozenset()
        arguments = 0
        for parameter in command.params:
            words = _parameter(parameter)
            if isinstance(parameter, click.Argument):
                arguments += 1
                found[f"{name} argument {arguments}"] = words
            else:
                found |= {f"{name} {flag}": words for flag in (*parameter.opts, *parameter.secondary_opts)}

    output = CliRunner().invoke(cli, ["help", "options"]).output
    return found | {f"variable {name}": frozenset() for name in re.findall(r"\bKV_[A-Z_]+\b", output)}


def _parameter(parameter: click.Parameter) -> frozenset[str]:
    words = {"required"} if parameter.required else set()
    if parameter.multiple or parameter.nargs == -1:
        words.add("many")
    if getattr(parameter, "is_flag", False):
        words.add("switch")
    elif isinstance(parameter, click.Option):
        words.add("value")
    if isinstance(parameter.type, click.Choice):
        words |= {f"takes {choice}" for choice in parameter.type.choices}
    if parameter.envvar:
        words.add(f"variable {parameter.envvar}")
    # Versions of click represent a missing default differently, and False is the implicit default of a flag.
    if isinstance(parameter.default, str | int | float) and parameter.default is not False:
        words.add(_default(parameter.default))
    return frozenset(words)


def _default(value: object) -> str:
    text = ",".join(value) if isinstance(value, tuple) else str(value)
    return f"default {text or 'none'}"


# -- HTTP


def http() -> Table:
    """Routes with their parameters, bodies and responses. `[]` marks the elements of a list."""
    document = msgspec.json.decode(openapi.encoded())
    found: Table = {}
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            name = f"{method.upper()} {path}"
            found[name] = frozenset()
            for parameter in operation["parameters"]:
                mark = {"query": "?", "header": "header ", "path": "path "}[parameter["in"]]
                words = {"required"} if parameter.get("required") else set()
                words |= {_default(parameter["schema"]["default"])} if "default" in parameter["schema"] else set()
                found[f"{name} {mark}{parameter['name']}"] = frozenset(
                    words | _types(parameter["schema"], document, "takes")
                )
            if body := operation.get("requestBody"):
                found |= _content(f"{name} body", body["content"], document, "takes")
            for status, response in operation["responses"].items():
                if "$ref" not in response:  # the others are errors, which have one shape
                    found[f"{name} {status}"] = frozenset()
                    found |= _headers(f"{name} {status} header", response["headers"], document)
                    found |= _content(f"{name} {status}", response.get("content", {}), document, "gives")

    problem = {"$ref": "#/components/schemas/ProblemBody"}
    return _with_variants(
        found | _content("error", {"application/problem+json": {"schema": problem}}, document, "gives")
    )


def _headers(name: str, headers: dict[str, Any], document: Any) -> Table:
    resolved = {header: _resolved(each, document) for header, each in headers.items()}
    return {f"{name} {header}": frozenset({"always"} if each["required"] else ()) for header, each in resolved.items()}


def _content(name: str, content: dict[str, Any], document: Any, verb: str) -> Table:
    """The media types of a body and their fields. Fields of equal schemas are listed once."""
    found: Table = {}
    seen = []
    content = dict(content)
    if structured := content.pop("application/*", None):
        content |= {"application/json": structured, "application/msgpack": structured}

    for media, each in content.items():
        found[f"{name} {media}"] = frozenset()
        if each["schema"] not in seen:
            seen.append(each["schema"])
            found |= _fields(f"{name} {media} ", each["schema"], document, verb, within=())
    return found


def _resolved(schema: dict[str, Any], document: Any) -> dict[str, Any]:
    if "$ref" not in schema:
        return schema
    for part in schema["$ref"].removeprefix("#/").split("/"):
        document = document[part]
    return document


def _fields(path: str, schema: dict[str, Any], document: Any, verb: str, within: tuple[str, ...]) -> Table:
    if (ref := schema.get("$ref")) in within:
        return {}
    within = (*within, ref) if ref else within
    schema = _resolved(schema, document)

    if "discriminator" in schema:
        found: Table = {}
        for tag, target in schema["discriminator"]["mapping"].items():
            found |= _fields(f"{path}({tag})", {"$ref": target}, document, verb, within)
        return found

    found = {}
    for name, field in schema.get("properties", {}).items():
        here = f"{path}.{name}"
        needed = {"required" if verb == "takes" else "always"} if name in schema.get("required", ()) else set()
        found[here] = frozenset(needed | _types(field, document, verb))
        found |= _fields(here, field, document, verb, within)

    for name, mark in {"items": "[]", "additionalProperties": ".*", "contentSchema": ""}.items():
        if isinstance(schema.get(name), dict):
            found |= _fields(path + mark, schema[name], document, verb, within)

    for each in _alternatives(schema):
        for name, words in _fields(path, each, document, verb, within).items():
            # With several alternative shapes, no field is always present.
            several = sum("$ref" in other for other in _alternatives(schema)) > 1
            found[name] = found.get(name, frozenset()) | (words - {"required", "always"} if several else words)
    return found


def _alternatives(schema: dict[str, Any]) -> list[dict[str, Any]]:
    return [*schema.get("anyOf", ()), *schema.get("oneOf", ())]


def _types(schema: dict[str, Any], document: Any, verb: str) -> set[str]:
    """The JSON types of a value, and for input also the allowed enum values."""
    schema = _resolved(schema, document)
    if _alternatives(schema):
        return set().union(*(_types(each, document, verb) for each in _alternatives(schema)))
    allowed = schema.get("enum", [schema["const"]] if "const" in schema else [])
    if allowed:
        return {f"takes {each}" for each in allowed} if verb == "takes" else {"gives string"}
    kinds = schema.get("type", "anything")
    return {f"{verb} {kind}" for kind in ([kinds] if isinstance(kinds, str) else kinds)}


# -- settings, metrics, Redis


def settings() -> Table:
    """Node and client settings by their table in the configuration file, and the cluster's run-time settings."""
    found: Table = {}
    for row in SETTINGS:
        words = {f"flag {row.flag}", f"variable {row.env}", _default(row.default)}
        if row.repeatable:
            words.add("many")
        elif row.is_switch:
            words.add("switch")
        found[f"[serve] {row.name}"] = frozenset(words | {f"takes {choice}" for choice in row.choices})
    found |= {f"[client] {name}": frozenset() for name in client_config.NAMES}
    return found | {f"cluster {name}": frozenset() for name in ALL_SETTING_BOUNDS}


def metrics() -> Table:
    """Metrics with their types and labels."""
    return {row.name: frozenset({row.kind, *(f"label {label}" for label in row.labels)}) for row in ROWS.values()}


# The arguments that precede a subcommand or an option.
LEADING_ARGUMENTS = {
    "CLIENT": (),
    "COMMAND": (),
    "CONFIG": (),
    "HELLO": ("3",),
    "KV.LEVEL": (),
    "SCAN": ("0",),
    "SET": ("k", "v"),
}


def redis() -> Table:
    """The Redis commands, with the argument counts that each accepts (up to six), and their subcommands and options."""
    found = {each.name: frozenset(f"takes {n}" for n in range(7) if each.fits(n + 1)) for each in COMMANDS}
    folder = Path(kvstore.redis.__file__).parent
    words = {"ALL", "ONE", "QUORUM", "READ", "WRITE"}
    words |= {
        word for path in folder.rglob("*.py") for word in re.findall(r'"([A-Z][A-Z-]+)"', path.read_text("utf-8"))
    }
    return found | dict.fromkeys(asyncio.run(_recognized_words(sorted(words))), frozenset())


async def _recognized_words(words: list[str]) -> list[str]:
    """The words that the server answers differently from an unknown word."""
    server = RedisServer(MemoryStore(), Metrics(), listen=("127.0.0.1", 0), shutdown_s=1.0, drain_s=0.0)
    await server.start()
    try:
        async with asyncio.timeout(30):
            reader, writer = await asyncio.open_connection(*server.address)
            replies = hiredis.Reader()

            async def call(*command: str) -> str:
                writer.write(hiredis.pack_command(command))
                while (reply := replies.gets()) is False:
                    replies.feed(await reader.read(65_536))
                return repr(reply)

            found = []
            for name, before in LEADING_ARGUMENTS.items():
                for after in ((), ("1",), ("1", "1")):
                    unknown = await call(name, *before, "NONSENSE", *after)
                    for word in words:
                        response = await call(name, *before, word, *after)
                        if "not supported" not in response and _without(word, response) != _without(word, unknown):
                            found.append(f"{name} {word}")
            writer.close()
            return found
    finally:
        await server.close()


def _without(word: str, reply: str) -> str:
    """The reply without the probed word, so that replies to different words can be compared."""
    return reply.lower().replace("nonsense", "").replace(word.lower(), "")


TABLES: dict[str, Callable[[], Table]] = {
    "python": python,
    "command_line": command_line,
    "http": http,
    "settings": settings,
    "metrics": metrics,
    "redis": redis,
}


def text(table: Table) -> str:
    """Serialize a table: one name per line, followed by its words."""
    return "".join(" | ".join([name, *sorted(words)]) + "\n" for name, words in sorted(table.items()))


def parse(text: str) -> Table:
    """Parse the output of `text`."""
    rows = (line.split(" | ") for line in text.splitlines())
    return {name: frozenset(words) for name, *words in rows}


def released(kind: str) -> Table:
    """The table of the released version."""
    return _with_variants(parse((GOLDEN / f"{kind}.txt").read_text(encoding="utf-8")))


def _with_variants(table: Table) -> Table:
    """Add each variant of a body, `list[](tag)`, as a name of its own, so that the required fields of a new variant do
    not count as a breaking change.
    """
    found = {name[: end.end()] for name in table for end in re.finditer(r"\[\]\(\w+\)", name)}
    return dict.fromkeys(found, frozenset()) | table


def documented(table: Table, manual: str) -> Table:
    """The Python names of which every part occurs in the code spans or blocks of `manual`, or in its headings."""
    code = re.findall(r"(?ms)^```.*?^```|`[^`\n]+`|^#+ [\w.]+$", manual)
    words = set(re.findall(r"\w+", " ".join(code))) | SPECIAL_METHODS
    return {name: use for name, use in table.items() if set(re.findall(r"\w+", name)) <= words}


def manual() -> str:
    """What users read: the README, the pages in `docs/`, and the example programs as code blocks."""
    names = [name for name in pages.names() if name == "README.md" or name.startswith("docs/")]
    names.remove("docs/operations/full-stop.md")  # like the changelog, it names what old releases had
    texts = [pages.read(name) for name in names]
    examples = [path.read_text(encoding="utf-8") for path in sorted((ROOT / "docs/examples").rglob("*.py"))]
    return "\n".join([*texts, *(f"```\n{example}```" for example in examples)])


def main() -> None:
    """Replace the released tables by what the manual shows."""
    for kind, read in TABLES.items():
        # The reference pages of the other kinds are generated, and so have every name.
        shown = documented(python(everything=False), manual()) if read is python else read()
        (GOLDEN / f"{kind}.txt").write_text(text(shown), encoding="utf-8")
    (GOLDEN / "VERSION").write_text(f"{kvstore.__version__}\n", encoding="utf-8")


if __name__ == "__main__":
    main()
