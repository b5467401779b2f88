"""Write the keys of a store in the formats of `kv export`, and refuse what a format cannot hold."""

import json
from collections import Counter
from collections.abc import Callable
from typing import Final

from kvcli.display.typed_keys import counted_types
from kvcli.output import printable
from kvcli.transfer.records import encode_line, is_folder_entry, now_ms
from kvstore.errors import LocalError
from kvstore.model.dumps import KeyPart, part_json
from kvstore.util.plurals import plural

# What etcd's clients see added to the id of a lease. `kvstore.etcd` has it too, but importing that loads protobuf.
_ETCD_LEASES_FROM: Final = 1 << 60
_RECORD_END: Final = b"}\n"


class NotExported(LocalError):
    """A key cannot be represented in the requested format."""

    exit_code = 7


class RecordEncoder:
    """Encodes consecutive parts as lines. A time to live becomes one deadline for all parts of a key."""

    def __init__(self, clock_ms: Callable[[], int] = now_ms) -> None:
        self._clock_ms = clock_ms
        self._expires_at_ms: int | None = None

    def line(self, part: KeyPart, *, plain: bool = False) -> bytes:
        """A string has the plain form, with a single value and no type, if it has no time to live or if `plain`."""
        if part.part == 0:
            self._expires_at_ms = None if part.ttl_ms is None else self._clock_ms() + part.ttl_ms
        if part.type == "string" and (plain or part.ttl_ms is None):
            return encode_line(part.key, part.elements[0], self._expires_at_ms)

        record = part_json(part._replace(ttl_ms=None, lease=0))
        if self._expires_at_ms is not None:
            # The value is removed and added again, so that it comes last in the line.
            record |= {"expires_at_ms": self._expires_at_ms, "value": record.pop("value")}
        return json.dumps(record, ensure_ascii=False).encode() + b"\n"


class JsonLines:
    """Lines of JSON objects, each of which is closed only by the next one, or by `end`.

    So output that is cut off is not valid JSON, and its reader cannot take it for the whole. That depends on
    where writes end, and `spool` keeps it so. A disk or a network may still cut the output at any byte.
    """

    def __init__(self) -> None:
        self._withheld = b""

    def add(self, line: bytes) -> bytes:
        """The output for `line`, which includes its newline."""
        data = self._withheld + line.removesuffix(_RECORD_END)
        self._withheld = _RECORD_END
        return data

    def end(self) -> bytes:
        """The output after the last line."""
        return self._withheld


def is_lock(key: bytes, lease: int) -> bool:
    """Whether the key holds or waits for a lock or an election: it is NAME/LEASE, with all 16 hexadecimal digits.

    A shorter number says nothing: lease ids count from 1, as do the ids in many names.
    """
    if not lease:
        return False
    return key.endswith((b"/%016x" % lease, b"/%016x" % (lease + _ETCD_LEASES_FROM)))


class Exporter:
    """One export.

    `strings_only` leaves out other types, and in format env also keys that expire. With `strict`, both are refused.
    """

    def __init__(self, form: str, strip: bytes, *, strings_only: bool = False, strict: bool = False) -> None:
        self._form = form
        self._strip = strip
        self._holds_only_strings = strings_only or form == "env"
        self._holds_deadlines = form != "env" and not (strings_only and strict)
        self._may_leave_out = strings_only and not strict
        self._encoder = RecordEncoder()
        self._lines = JsonLines()
        self._started = False  # the opening bracket of a JSON list was written
        self.keys = 0

        # What `messages` reports.
        self._locks: list[bytes] = []
        self._other_types: Counter[str] = Counter()
        self._expiring = 0
        self._has_folder_entry = False

    def encode(self, part: KeyPart) -> bytes:
        """The output for `part`; empty if it is left out. Raises NotExported."""
        if not part.key.startswith(self._strip) or self._leaves_out(part):
            return b""

        name = part.key.removeprefix(self._strip)
        if not name:
            raise NotExported(f"'{printable(part.key, 200)}' would have no name: give --strip-prefix a shorter prefix")
        if not part.more:
            self.keys += 1

        if self._form == "env":
            return _variable(part.key, name, part.elements[0])
        line = self._encoder.line(part._replace(key=name) if self._strip else part, plain=self._holds_only_strings)
        if self._form != "json":
            return self._lines.add(line)

        separator = b",\n" if self._started else b"[\n"
        self._started = True
        return separator + line.rstrip()

    def end(self) -> bytes:
        """The output after the last key."""
        if self._form != "json":
            return self._lines.end()
        return b"\n]\n" if self._started else b"[]\n"

    def messages(self) -> list[str]:
        """What the export does not contain."""
        messages = []
        if self._other_types:
            messages.append(f"left out {counted_types(self._other_types)}")
        if self._expiring:
            messages.append(f"left out {plural(self._expiring, 'string')} with a time to live")
        if self._has_folder_entry:
            messages.append(f"left out 1 empty folder entry, '{printable(self._strip, 200)}'")
        if self._locks:
            messages.append(
                f"left out {plural(len(self._locks), 'key')} of held locks or elections, such as "
                f"'{printable(self._locks[0], 200)}': their leases belong to this cluster"
            )
        return messages

    def _leaves_out(self, part: KeyPart) -> bool:
        """Whether `part` is left out, and counts it if so. Raises NotExported if that was not asked for."""
        if is_lock(part.key, part.lease):
            self._locks.append(part.key)
        elif part.key == self._strip and is_folder_entry(part):
            self._has_folder_entry = True
        elif self._holds_only_strings and part.type != "string":
            self._refuse_loss(part, f"is a {part.type}")
            self._other_types[part.type] += int(part.part == 0)  # a key counts with its first part
        elif not self._holds_deadlines and (part.ttl_ms or part.lease):
            self._refuse_loss(part, "has a time to live")
            self._expiring += 1
        else:
            return False
        return True

    def _refuse_loss(self, part: KeyPart, reason: str) -> None:
        if not self._may_leave_out:
            raise NotExported(
                f"'{printable(part.key, 200)}' {reason}, which this format cannot hold. "
                "To export all strings that it can hold, use --strings-only, without --strict."
            )


def _variable(key: bytes, name: bytes, value: bytes) -> bytes:
    from kvstore.util.env_files import shell_assignment  # a slow import, which `kv get` does not need

    try:
        return shell_assignment(name.decode(), value.decode()).encode()
    except UnicodeDecodeError:
        problem = "it is not UTF-8"
    except ValueError as error:
        problem = f"{error}; --strip-prefix removes a prefix"
    raise NotExported(f"{printable(key, 200)!r} cannot be written as NAME=VALUE: {problem}")
