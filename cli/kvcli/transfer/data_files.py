"""Files of keys and values: format detection, streaming reads, and atomic replacement."""

import asyncio
import base64
import json
import os
import re
import stat
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from fnmatch import fnmatchcase
from typing import Any, BinaryIO, Final, NamedTuple

from kvcli import limits, output
from kvcli.output import printable
from kvcli.transfer.scanner import InputSyntaxError, Number, Scanner, TooLong
from kvstore import limits as store_limits
from kvstore.client.results import bytes_field, key_json, value_field
from kvstore.model.dumps import KeyPart, part_from_json, size_problem, split, whole_number
from kvstore.util import env_files
from kvstore.util.atomic_file import replacing
from kvstore.util.text_files import Decoder, NotText

# The items of exports and imports in JSON: `{"key"|"key_base64", "value"|"value_base64"}` for a string without a time
# to live; the parts of `kvstore.model.dumps`, with `expires_at_ms` in place of `ttl_ms`; and those of other programs:
#
# {"key": base64, "value": base64, "create_revision", "mod_revision", ...}    etcdctl get --prefix '' -w json
# {"key": text, "value": base64, "flags"}                                     consul kv export
# {"Key": text, "Value": base64, "Flags", "LockIndex", ...}                   Consul's HTTP API

ETCD: Final = "etcd"
CONSUL: Final = "consul"
OURS: Final = "ndjson"

_SURE_CHARS: Final = 8
_KINDS: Final = {list: "a list", dict: "an object", bool: "true or false", type(None): "null"}


def encode_line(key: bytes, value: bytes) -> bytes:
    """Encode one line. The value stays text unless that is longer than base64 (which keeps lines within the limit) or
    could be mistaken for base64.
    """
    encoded = base64.b64encode(value).decode()
    item: dict[str, str] = {**key_json(key)}
    try:
        text = value.decode()
        short = len(json.dumps(text, ensure_ascii=False).encode()) <= max(len(encoded), 64)
        readable = short and not (_encoded_text(text) or _encoded_text(item.get("key")))
    except UnicodeDecodeError:
        readable = False
    item |= {"value": text} if readable else {"value_base64": encoded}
    return json.dumps(item, ensure_ascii=False).encode() + b"\n"


def decode_item(item: Any, form: str | None = None) -> tuple[bytes, bytes]:
    """Key and value of an item in format `form`, or in the detected format. Raises ValueError."""
    if not isinstance(item, dict):
        raise ValueError(f"{_KINDS.get(type(item), 'text')} where an object with key and value is expected")
    form = form or format_of(item)
    if form == ETCD:
        # etcd omits empty values.
        return _decoded(item, "key", form), _decoded(item, "value", form)
    if form == CONSUL:
        named = {name.lower(): member for name, member in item.items()}
        return bytes_field({"key": named.get("key")}, "key"), _decoded(named, "value", form)
    if not {"key", "key_base64", "value", "value_base64"} & item.keys():
        names = ", ".join(list(item)[:5])
        raise ValueError(f'expected "key" and "value", found {names or "nothing"}')
    value = item.get("value")
    if isinstance(value, bool):
        item = item | {"value": json.dumps(value)}
    return _text_field(item, "key"), value_field(item)


def format_of(item: dict[str, Any]) -> str:
    """The export format that has such items."""
    if "key_base64" in item or "value_base64" in item:
        return OURS
    if {"create_revision", "mod_revision"} <= item.keys():
        return ETCD
    if {"key", "flags"} <= item.keys() or {"Key", "Flags"} <= item.keys():
        return CONSUL
    return OURS


def looks_encoded(item: Any) -> bool:
    """Whether an item with only key and value may come from another program's export: the value is base64 of text, or
    of anything if the key is base64 of text too.
    """
    if not isinstance(item, dict) or item.keys() != {"key", "value"}:
        return False
    key, value = item["key"], item["value"]
    return _encoded_text(value) is not False or (_encoded_text(key) is not False and _decode(value) is not None)


def likely_format(items: Sequence[dict[str, Any]]) -> str | None:
    """The likely format of `items`, which all look encoded; None if that may be a coincidence."""
    keys = [_encoded_text(item["key"]) for item in items]
    if False not in keys and True in keys:
        return ETCD
    return CONSUL if sum(_encoded_text(item["value"]) is True for item in items) > 1 else None


def _encoded_text(text: Any) -> bool | None:
    """Whether it is base64 of text; None if that may be a coincidence, as with 1500, list and findings."""
    decoded = _decode(text)
    try:
        if decoded is None or not decoded.decode().replace("\n", "").isprintable():
            return False
    except UnicodeDecodeError:
        return False
    sure = text.endswith("=") or (len(text) >= _SURE_CHARS and text not in (text.lower(), text.upper(), text.title()))
    return sure or None


def _decode(text: Any) -> bytes | None:
    try:
        return base64.b64decode(text, validate=True)
    except (ValueError, TypeError):
        return None


def plain_value(value: Any) -> bytes:
    """Key and value of a member of a plain object. Raises ValueError."""
    if isinstance(value, bool):
        return json.dumps(value).encode()
    if not isinstance(value, str):
        raise ValueError(f"its value is {_KINDS[type(value)]}; expected a string, a number, true or false")
    return value.encode()


def _text_field(item: dict[str, Any], name: str) -> bytes:
    if isinstance(item.get(name), Number):
        raise ValueError(f'"{name}" must be a string')
    return bytes_field(item, name)


def _decoded(item: dict[str, Any], name: str, form: str) -> bytes:
    found = _decode(item.get(name) or "")
    if found is None:
        raise ValueError(f'"{name}" is not base64, as {form} exports require. If it is text, use --format ndjson')
    return found


# The sources of `kv import`: a directory tree, or a file in one of these formats:
#
#     JSON      lines, documents, lists; items as `ndjson` knows them, or one plain object, whose members are the keys
#     dotenv    NAME=VALUE
#
# Ambiguous input is refused, with a message that says how to choose the format.

JSON: Final = "json"
ENV: Final = "env"

_PIECE_BYTES: Final = 1 << 16
_HELD_BACK_MAX: Final = 64
# The start of a list: bare, or inside the output of etcdctl, `kv get --prefix -o json` or GET /v1/kv.
_LIST: Final = re.compile(
    r'\[|\{(?:\s*"\w+"\s*:\s*(?:-?\d+|"[^"\\]{0,99}"|null|\{[^{}]{0,999}\})\s*,)*\s*"(?:kvs|records)"\s*:\s*\['
)
_COMMA: Final = re.compile(",")
_CLOSE: Final = re.compile("]")
_DATA: Final = b"..data"
_FOREIGN: Final = (
    (b"kvsnap", "is a backup: use 'kv snapshot get' or 'kv snapshot restore'"),
    (b"\x1f\x8b", "is compressed: gunzip -c FILE | kv import -"),
    (b"PK\x03\x04", "is an archive or a workbook; save it as text"),
)


class Item(NamedTuple):
    """A key to write. `where` is its origin, for messages; `leased` means that it expired there, but not here.

    A key of another type than string, or with a deadline, has its contents in `part` instead of `value`.
    """

    key: bytes
    value: bytes
    where: str
    leased: bool = False
    part: KeyPart | None = None
    expires_at_ms: int | None = None

    @property
    def ends_key(self) -> bool:
        """Whether no further part of the key follows."""
        return self.part is None or not self.part.more


class Problem(NamedTuple):
    """An item that is not written. `by_rule` means that it was skipped deliberately; otherwise the import is
    incomplete.
    """

    where: str
    reason: str
    by_rule: bool


class Member(NamedTuple):
    """A member of a plain object."""

    name: str
    value: Any


class Pair(NamedTuple):
    """One parsed item of a file."""

    key: bytes
    value: bytes
    leased: bool = False
    part: KeyPart | None = None
    expires_at_ms: int | None = None


class Renaming(NamedTuple):
    """Maps key names: requires and removes the prefix `strip`, then prepends `prefix`."""

    strip: bytes = b""
    prefix: bytes = b""

    def __call__(self, key: bytes) -> bytes | None:
        return self.prefix + key[len(self.strip) :] if key.startswith(self.strip) else None


_AS_THEY_ARE: Final = Renaming()


async def from_file(
    source: BinaryIO,
    name: str,
    form: str | None = None,
    *,
    renaming: Renaming = _AS_THEY_ARE,
    skip_too_large: bool = False,
    skip_leased: bool = False,
) -> AsyncIterator[Item | Problem]:
    """The keys in `source`, in format `form` or the detected one. An unreadable line yields a Problem, and reading
    continues unless it was the first line or the start of the next is unknown.
    """
    scanner, order = Scanner(_text(source)), _PartOrder()
    try:
        pairs = _variables(scanner, name) if await _is_env(scanner, form) else _items(scanner, form)
        async for line, found in pairs:
            where = f"{name}:{line}"
            if isinstance(found, ValueError):
                yield Problem(where, str(found), by_rule=False)
            elif (key := renaming(found.key)) is not None:
                if found.leased and skip_leased:
                    yield Problem(where, "it had a lease", by_rule=True)
                elif found.part is None:
                    yield _checked(key, found.value, where, skip_too_large, leased=found.leased)
                elif problem := order.problem(found.part, where):
                    yield problem
                else:
                    for item in items_of(found.part._replace(key=key), found.expires_at_ms, where, skip_too_large):
                        yield item
        for problem in order.incomplete():
            yield problem
    except (InputSyntaxError, NotText, env_files.EnvSyntaxError) as error:
        yield Problem(f"{name}:{error.line}", f"{error}; the rest was not read", by_rule=False)


class _PartOrder:
    """Checks that the parts of each key are complete and in order."""

    def __init__(self) -> None:
        self._expected: dict[tuple[bytes, str], tuple[int, str]] = {}

    def problem(self, part: KeyPart, where: str) -> Problem | None:
        """Takes the next part of the file."""
        name = part.key, part.type
        expected, _ = self._expected.pop(name, (0, ""))
        if part.part not in (0, expected):
            return Problem(where, "an earlier part of this key is missing", by_rule=False)
        if part.more:
            self._expected[name] = part.part + 1, where
        return None

    def incomplete(self) -> list[Problem]:
        """The keys whose last part has not come."""
        reason = "the rest of this key is missing; the file may be truncated"
        return [Problem(where, reason, by_rule=False) for _, where in self._expected.values()]


def items_of(part: KeyPart, expires_at_ms: int | None, where: str, skip_too_large: bool) -> Iterator[Item | Problem]:
    """`part` as items that each fit into a request, or the reason why it cannot be stored."""
    plain = part.type == "string" and expires_at_ms is None and part.ttl_ms is None
    item = _checked(part.key, part.elements[0] if plain else b"", where, skip_too_large)
    if plain or isinstance(item, Problem):
        yield item
    elif reason := size_problem(part):
        # A key is skipped whole or not at all.
        yield Problem(where, reason, by_rule=skip_too_large and not (part.part or part.more))
    else:
        yield from (item._replace(part=each, expires_at_ms=expires_at_ms) for each in split(part))


async def pieces(source: BinaryIO) -> AsyncIterator[bytes]:
    """The bytes of a file or pipe, without blocking the event loop."""
    size = min(_PIECE_BYTES, limits.IMPORT_LINE_BYTES_MAX)
    if not _is_pipe(source):
        while data := source.read(size):
            yield data
        return
    reader = asyncio.StreamReader(limit=size)
    loop = asyncio.get_running_loop()
    # The reader closes its pipe; the caller's descriptor stays open.
    own = os.fdopen(os.dup(source.fileno()), "rb", buffering=0)
    transport, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), own)
    try:
        while data := await reader.read(size):
            yield data
    finally:
        transport.close()


def _is_pipe(source: BinaryIO) -> bool:
    try:
        mode = os.fstat(source.fileno()).st_mode
    except (OSError, ValueError):
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


async def _text(source: BinaryIO) -> AsyncIterator[str]:
    decoder, first = Decoder(), True
    async for data in pieces(source):
        if first and (reason := next((why for magic, why in _FOREIGN if data.startswith(magic)), None)):
            raise InputSyntaxError(1, reason)
        first = False
        yield decoder.decode(data)
    yield decoder.decode(b"", final=True)


_Pairs = AsyncIterator[tuple[int, Pair | ValueError]]
"""Yield the line number with the key and value, or with an error."""


async def _is_env(scanner: Scanner, form: str | None) -> bool:
    return form == ENV or (form is None and await scanner.peek() not in ("{", "[", ""))


async def _variables(scanner: Scanner, name: str) -> _Pairs:
    parser = env_files.Parser(join_lines=True, value_chars_max=limits.IMPORT_LINE_BYTES_MAX)
    while not scanner.ended:
        if variable := parser.feed(scanner.line, await scanner.text_line()):
            if variable.warning:
                output.warn(f"{name}:{variable.line}: {variable.warning}")
            yield variable.line, Pair(variable.name.encode(), variable.value.encode())
    parser.close()


async def _items(scanner: Scanner, form: str | None) -> _Pairs:
    """Raises InputSyntaxError, also if the first item is invalid: the others are likely to be too."""
    held: list[tuple[int, Any]] = []
    undecided, first = form is None, True
    async for line, value in _values(scanner, form):
        held.append((line, value))
        undecided = undecided and looks_encoded(value)
        if undecided and len(held) < _HELD_BACK_MAX:
            continue
        if undecided:
            _refuse_encoded(held)
            undecided = False
        for number, each in held:
            found = _pair(each, form)
            if first and isinstance(found, ValueError):
                raise InputSyntaxError(number, str(found))
            first = False
            yield number, found
        held.clear()
    _refuse_encoded(held)
    for number, each in held:
        yield number, _pair(each, form)


def _refuse_encoded(held: Sequence[tuple[int, Any]]) -> None:
    """Raises InputSyntaxError if these items, which all look encoded, may come from another program."""
    if held and (other := likely_format([value for _, value in held])):
        what = "keys and values are" if other == ETCD else "values are"
        raise InputSyntaxError(
            held[0][0],
            f"all {what} base64. To decode them, use --format {other}; to import them unchanged, use --format ndjson",
        )


async def _values(scanner: Scanner, form: str | None) -> AsyncIterator[tuple[int, Any]]:
    """Yield the line number and each item, from lines or a list: a Member for each key of a plain object, and a
    InputSyntaxError for an invalid line.
    """
    first = True
    while await scanner.peek():
        line = scanner.line
        try:
            value = await scanner.value(unless=_LIST)
        except TooLong:
            raise
        except InputSyntaxError as error:
            if first:
                raise
            value = error
            await scanner.text_line()
        if isinstance(value, re.Match):
            async for found in _elements(scanner):
                yield found
            if value[0] != "[":
                await _end_of_document(scanner)
        elif first and _is_plain(value, form) and not await scanner.peek():
            for member in () if _is_empty_answer(value) else value.items():
                yield line, Member(*member)
        else:
            yield line, value
        first = False


async def _end_of_document(scanner: Scanner) -> None:
    """Check the rest of a response after its list."""
    scanner.put_back('{"":0')
    rest = await scanner.value()
    if rest.get("more") or rest.get("cursor"):
        raise InputSyntaxError(scanner.line, "this is only one page of a longer list")


async def _elements(scanner: Scanner) -> AsyncIterator[tuple[int, Any]]:
    while (begins := await scanner.peek()) != "]":
        if not begins:
            raise InputSyntaxError(scanner.line, "the list is not closed; the file may be truncated")
        line = scanner.line
        yield line, await scanner.value()
        if await scanner.peek() not in ("]", ",", ""):
            raise InputSyntaxError(scanner.line, "not JSON: a comma is missing in the list")
        scanner.take(_COMMA)
    scanner.take(_CLOSE)


def _is_plain(value: Any, form: str | None) -> bool:
    """Whether the members of an object are the keys."""
    if not isinstance(value, dict) or form not in (None, JSON):
        return False
    has_key = any(name.lower() in ("key", "key_base64") for name in value)
    return not has_key or (form == JSON and not {"value", "value_base64"} & value.keys())


def _is_empty_answer(value: dict[str, Any]) -> bool:
    """Whether this is etcdctl's output for an empty range."""
    return "header" in value and value.keys() <= {"header", "count", "more"}


def _is_typed(item: dict[str, Any]) -> bool:
    """A plain item may have members that are ignored, but a deadline is never one of them."""
    return ("type" in item and isinstance(item.get("value"), list)) or item.get("expires_at_ms") is not None


def _pair(found: Any, form: str | None) -> Pair | ValueError:
    if isinstance(found, ValueError):
        return found
    try:
        if isinstance(found, Member):
            return Pair(found.name.encode(), plain_value(found.value))
        if form in (None, JSON, OURS) and isinstance(found, dict) and _is_typed(found):
            part, expires_at = part_from_json(found), found.get("expires_at_ms")
            deadline = None if expires_at is None else whole_number("expires_at_ms", expires_at)
            return Pair(part.key, b"", part=part, expires_at_ms=deadline)
        key, value = decode_item(found, OURS if form == JSON else form)
        return Pair(key, value, leased=str(found.get("lease") or found.get("ttl_ms") or 0) != "0")
    except ValueError as error:
        return ValueError(f"{found.name!r}: {error}") if isinstance(found, Member) else error


class Tree:
    """The files below a directory. `files` are sorted (path, relative path) pairs; `problems` lists skipped ones."""

    def __init__(self, directory: str, include: Sequence[str], skip_too_large: bool) -> None:
        self._skip_too_large = skip_too_large
        self._patterns = [os.fsencode(pattern) for pattern in include]
        self.files: list[tuple[bytes, bytes]] = []
        self.problems: list[Problem] = []
        root = os.fsencode(directory)
        self._walk(root, b"")

    async def items(self, prefix: bytes, strip: bytes = b"") -> AsyncIterator[Item | Problem]:
        """Each file's contents, keyed by `prefix` and its relative path. Only paths that begin with `strip`, which is
        removed.
        """
        for problem in self.problems:
            yield problem
        renaming = Renaming(strip, prefix)
        for path, relative in self.files:
            if (key := renaming(relative)) is not None:
                yield self._read(path, key)

    def _walk(self, directory: bytes, relative: bytes) -> None:
        try:
            entries = sorted(os.scandir(directory), key=lambda entry: entry.name)
        except OSError as error:
            self.problems.append(Problem(_shown(directory), error.strerror or str(error), by_rule=False))
            return
        # Kubernetes mounts ConfigMaps and Secrets so: app.conf -> ..data/app.conf, ..data -> ..2026_12_18_09_00_00.1
        mounted = any(entry.name == _DATA for entry in entries)
        for entry in entries:
            path, below = entry.path, relative + entry.name
            if mounted and entry.name.startswith(b".."):
                continue
            linked = entry.is_symlink()
            if linked and mounted and os.readlink(path).startswith(_DATA + b"/"):
                path, linked = os.path.realpath(path), False
            if linked:
                if self._matches(below):
                    self.problems.append(Problem(_shown(path), "a symbolic link", by_rule=True))
            elif os.path.isdir(path):
                self._walk(path, below + b"/")
            elif self._matches(below):
                if os.path.isfile(path):
                    self.files.append((path, below))
                else:
                    self.problems.append(Problem(_shown(path), "not a regular file", by_rule=True))

    def _matches(self, relative: bytes) -> bool:
        name = relative.rpartition(b"/")[2]
        return not self._patterns or any(fnmatchcase(name, p) or fnmatchcase(relative, p) for p in self._patterns)

    def _read(self, path: bytes, key: bytes) -> Item | Problem:
        try:
            # A file may have become a link or a pipe since the walk.
            handle = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
            with open(handle, "rb") as file:
                if not stat.S_ISREG(os.fstat(handle).st_mode):
                    return Problem(_shown(path), "not a regular file", by_rule=True)
                value = file.read(store_limits.VALUE_BYTES_MAX + 1)
        except OSError as error:
            return Problem(_shown(path), error.strerror or str(error), by_rule=False)
        return _checked(key, value, _shown(path), self._skip_too_large)


def _checked(key: bytes, value: bytes, where: str, skip_too_large: bool, *, leased: bool = False) -> Item | Problem:
    if not 1 <= len(key) <= store_limits.KEY_BYTES_MAX:
        return Problem(
            where, f"a key of {len(key):,} bytes; 1 to {store_limits.KEY_BYTES_MAX:,} are allowed", by_rule=False
        )
    if len(value) > store_limits.VALUE_BYTES_MAX:
        return Problem(
            where, f"a value above the limit of {store_limits.VALUE_BYTES_MAX:,} bytes", by_rule=skip_too_large
        )
    return Item(key, value, where, leased)


def _shown(path: bytes) -> str:
    return printable(path)


# Atomic output: a file appears only when it is complete. Standard output, pipes and devices are streamed.

_OWN_DESCRIPTOR: Final = re.compile(r"/proc/(?:self|thread-self|[0-9]+)(?:/task/[0-9]+)?/fd/([0-9]+)")
_LINKS_MAX: Final = 40


class Target(NamedTuple):
    """An output. `path` is the temporary file, or None for a stream."""

    file: BinaryIO
    path: str | None


@contextmanager
def in_place(file: str, *, private: bool = False) -> Iterator[Target]:
    """An output that replaces `file` when the block ends, and is removed on failure. Links are followed; - is standard
    output. With `private`, only the owner may read it; otherwise it keeps the mode of the file it replaces.
    """
    descriptor = _descriptor(file)
    if descriptor is not None or (os.path.exists(file) and not os.path.isfile(file)):
        with _stream(file, descriptor) as stream:
            yield Target(stream, None)
        return
    with replacing(file, mode=0o600 if private else None) as opened:
        yield Target(opened, opened.name)


@contextmanager
def _stream(file: str, descriptor: int | None) -> Iterator[BinaryIO]:
    if descriptor == 1:
        yield sys.stdout.buffer
        sys.stdout.flush()
        return
    # Duplicate the descriptor: reopening it by name would truncate the file.
    with open(file if descriptor is None else os.dup(descriptor), "wb") as opened:
        yield opened


def _descriptor(file: str) -> int | None:
    """The descriptor that `file` names, as /dev/stdout and /dev/fd/3 do; otherwise None."""
    if file == "-":
        return 1
    for _ in range(_LINKS_MAX):
        where = os.path.join(os.path.realpath(os.path.dirname(file) or "."), os.path.basename(file))
        found = _OWN_DESCRIPTOR.fullmatch(where)
        if found is not None and where.split("/")[2] in ("self", "thread-self", str(os.getpid())):
            return int(found[1])
        if not os.path.islink(where):
            return None
        file = os.path.join(os.path.dirname(where), os.readlink(where))
    return None
