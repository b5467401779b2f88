"""Write the keys of a store in the formats of `kv export`, and account for what a format cannot hold."""

import json
from collections import Counter
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Final

from kvcli.display.typed_keys import counted_types
from kvcli.output import printable
from kvcli.transfer.records import encode_line, now_ms
from kvstore.errors import LocalError, RouteNotFound
from kvstore.model.dumps import KeyPart, part_json
from kvstore.util.env_files import shell_assignment
from kvstore.util.plurals import plural

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, LevelName

_OLD_CLUSTER: Final = "the cluster is older than 0.11 and exports no collections, streams or times to live"


class NotExported(LocalError):
    """A key cannot be represented in the requested format."""

    exit_code = 7


class RecordEncoder:
    """Encodes consecutive parts as lines. A time to live becomes one deadline for all parts of a key."""

    def __init__(self, clock_ms: Callable[[], int] = now_ms) -> None:
        self._clock_ms = clock_ms
        self._expires_at_ms: int | None = None

    def line(self, part: KeyPart) -> bytes:
        """A string without a time to live has the plain form, which every version of `kv import` reads."""
        if part.part == 0:
            self._expires_at_ms = None if part.ttl_ms is None else self._clock_ms() + part.ttl_ms
        if part.type == "string" and part.ttl_ms is None:
            return encode_line(part.key, part.elements[0])

        record = part_json(part._replace(ttl_ms=None, lease=0))
        if self._expires_at_ms is not None:
            # The value is removed and added again, so that it comes last in the line.
            record |= {"expires_at_ms": self._expires_at_ms, "value": record.pop("value")}
        return json.dumps(record, ensure_ascii=False).encode() + b"\n"


def is_lock(part: KeyPart) -> bool:
    """Whether the key holds or waits for a lock or an election: its name ends with its lease in hexadecimal."""
    _, slash, suffix = part.key.rpartition(b"/")
    return bool(part.lease and slash) and suffix.lstrip(b"0") == b"%x" % part.lease


class Exporter:
    """One export. `strings_only`: without other types and times to live. `strict`: raise NotExported at the first
    loss, instead of counting it.
    """

    def __init__(self, form: str, strip: bytes, *, strings_only: bool = False, strict: bool = False) -> None:
        self._form = form
        self._strip = strip
        self._strings_only = strings_only or form == "env"
        self._strict = strict
        self._encoder = RecordEncoder()
        self._started = False  # the opening bracket of a JSON list was written
        self.keys = 0

        # What `messages` reports.
        self._old_cluster = False
        self._locks: list[bytes] = []
        self._left_out: Counter[str] = Counter()  # keys, by type
        self._without_ttl = 0

    async def parts(self, client: "AsyncClient", prefix: bytes, level: "LevelName") -> AsyncIterator[KeyPart]:
        """The contents of the keys with `prefix`; from an older cluster, its strings."""
        received = False
        try:
            async for part in client.dump(prefix, level=level):
                received = True
                yield part
            return
        except RouteNotFound:
            if received:
                raise

        # A cluster older than 0.11 has no route for dumps.
        if self._strict:
            raise NotExported(_OLD_CLUSTER)
        self._old_cluster = True
        async for key, record in client.scan(prefix=prefix, level=level):
            yield KeyPart(key, "string", [record.value], lease=record.lease)

    def encode(self, part: KeyPart) -> bytes:
        """The output for `part`; empty if it is left out. Raises NotExported."""
        if not part.key.startswith(self._strip):
            return b""
        if is_lock(part):
            self._locks.append(part.key)
            return b""
        if self._strings_only and part.type != "string":
            self._refuse_if_strict(part, f"is a {part.type}")
            self._left_out[part.type] += int(part.part == 0)  # a key counts with its first part
            return b""

        if (self._strings_only or self._old_cluster) and (part.ttl_ms or part.lease):
            self._refuse_if_strict(part, "has a time to live")
            self._without_ttl += 1
            part = part._replace(ttl_ms=None)

        if not part.more:
            self.keys += 1
        name = part.key[len(self._strip) :]
        if self._form == "env":
            return _variable(part.key, name, part.elements[0])
        line = self._encoder.line(part._replace(key=name))
        if self._form == "json":
            line = (b",\n" if self._started else b"[\n") + line.rstrip()
            self._started = True
        return line

    def end(self) -> bytes:
        """The output after the last key."""
        if self._form != "json":
            return b""
        return b"\n]\n" if self._started else b"[]\n"

    def messages(self) -> list[str]:
        """What the export does not contain."""
        messages = [f"warning: {_OLD_CLUSTER}"] if self._old_cluster else []
        if self._left_out:
            messages.append(
                f"warning: left out {counted_types(self._left_out)}: {self._limiting_option} holds only strings"
            )
        if self._without_ttl:
            messages.append(
                f"warning: {plural(self._without_ttl, 'key')} with a time to live will not expire in a copy"
            )
        if self._locks:
            messages.append(
                f"left out {plural(len(self._locks), 'key')} of held locks or elections, such as "
                f"'{printable(self._locks[0], 200)}': their leases belong to this cluster"
            )
        return messages

    @property
    def _limiting_option(self) -> str:
        return "--format env" if self._form == "env" else "--strings-only"

    def _refuse_if_strict(self, part: KeyPart, reason: str) -> None:
        if self._strict:
            raise NotExported(f"'{printable(part.key, 200)}' {reason}, which {self._limiting_option} cannot hold")


def _variable(key: bytes, name: bytes, value: bytes) -> bytes:
    try:
        return shell_assignment(name.decode(), value.decode()).encode()
    except UnicodeDecodeError:
        problem = "it is not UTF-8"
    except ValueError as error:
        problem = f"{error}; --strip-prefix removes a prefix"
    raise NotExported(f"{printable(key, 200)!r} cannot be written as NAME=VALUE: {problem}")
