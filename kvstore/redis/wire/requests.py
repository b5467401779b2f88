"""Parses the bytes of a connection into commands. Pure.

There are three parsers, from the fastest to the most exact:

1. A short command with one or two arguments, the most common input, is split at its line ends.
2. hiredis parses other input that consists of whole commands. It was written for replies: it accepts more than
   commands, buffers without a bound, and allocates as many elements as an array claims. So it never sees a number of
   elements above 9,999, and keeps nothing between calls.
3. `_IncrementalParser` does the rest: input in pieces, inline commands as typed in a terminal, and anything unusual.
   It enforces the limits before it buffers an argument.

hiredis does not report how much it has consumed. So a random mark is appended to the input: if that comes out last, by
itself, all commands before it were whole.
"""

import re
import secrets
from collections.abc import Callable
from typing import Any, Final

import hiredis

from kvstore import limits
from kvstore.redis.wire.error_replies import too_large
from kvstore.redis.wire.replies import Error, error

Command = list[bytes]

_ARGUMENT_OVERHEAD_BYTES: Final = 48

# The mark is hexadecimal. No such character begins a RESP value, so no part of it can be parsed as something else.
_MARK: Final = secrets.token_hex(8).encode()
_MARK_SENT: Final = b"$%d\r\n%b\r\n" % (len(_MARK), _MARK)
# These find an element count of five digits or more: in an array, and in the other aggregates of RESP3.
_HUGE_ARRAY: Final = re.compile(rb"\*\d{5}")
_HUGE_RESP3_AGGREGATE: Final = re.compile(rb"[>~%|]\d{5}")
# A word of an inline command. The groups: a bare part, which a part in double or in single quotes may follow.
# For example, `a"b c"` has the bare part `a` and the double-quoted part `b c`.
_WORD: Final = re.compile(
    rb"""([^ \t\r\n"']*)(?:"((?:[^"\\]|\\.)*)"|'((?:[^'\\]|\\'|\\(?!'))*)')?(?:\s+|\Z)""", re.DOTALL
)
_ESCAPED: Final = re.compile(rb"\\(x[0-9a-fA-F]{2}|.)", re.DOTALL)
_NAMED_ESCAPES: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"a": b"\a", b"b": b"\b"}
_match_short_header: Final = re.compile(rb"\$([0-9]{1,3})\r\n").match
_HEADER_BYTES_MAX: Final = 32
_VALUE_BYTES_MAX: Final = limits.VALUE_BYTES_MAX
_STAR: Final = ord("*")
# The header of a short argument, by its length: `$3` for 3.
_LENGTHS: Final = tuple(b"$%d" % length for length in range(1_025))
_SHORT_BYTES_MAX: Final = len(_LENGTHS) - 1
_DOLLAR: Final = b"$"
_EMPTY_ARGUMENT: Final = b"$0\r\n\r\n"
_TOO_MANY_ARGUMENTS: Final = f"a command may have at most {limits.REDIS_ARGUMENTS_MAX:,} arguments"


class ProtocolError:
    """Input that cannot be parsed. The connection is closed after `reply`."""

    def __init__(self, text: str, prefix: str = "ERR") -> None:
        self.reply = error(prefix, text)


class Refused:
    """A command that was discarded while parsing; `reply` is its answer."""

    def __init__(self, reply: Error) -> None:
        self.reply = reply


Item = Command | ProtocolError | Refused


def memory_of(item: Item) -> int:
    """The bytes that a parsed command occupies."""
    return sum(map(len, item)) + _ARGUMENT_OVERHEAD_BYTES * (len(item) + 2) if type(item) is list else 0


class Requests:
    """The commands of one connection.

    `admit(n)` is called before the `n` bytes of one argument are collected. If it returns False, it is asked again at
    the next `take`, which may have empty `data`. If it returns an error, that becomes the reply to the command.
    """

    def __init__(self, admit: Callable[[int], bool | Error]) -> None:
        self._reader = hiredis.Reader()
        self._exact = _IncrementalParser(admit)

    @property
    def waiting(self) -> int:
        """The memory of a command that is not complete yet, including the rest of the argument that is arriving."""
        return self._exact.waiting

    def take(self, data: bytes) -> list[Item]:
        """The commands that `data` completes. Must not be called again after a ProtocolError."""
        # Parser 1.
        if self._exact.idle and len(data) <= _SHORT_BYTES_MAX and (single := _parse_short_command(data)) is not None:
            return [single]

        # Parser 2, if the input looks like whole commands.
        if self._exact.idle and data[0] == _STAR and data.endswith(b"\r\n") and not _may_be_huge_array(data):
            reader = self._reader
            try:
                reader.feed(data)
                reader.feed(_MARK_SENT)
                parsed: list[Any] = []
                while (command := reader.gets()) is not False:
                    parsed.append(command)
                # The mark is removed here. If it came out whole, so did all commands before it.
                if parsed and parsed.pop() == _MARK and all(map(_is_command, parsed)):
                    return parsed if all(parsed) else [words for words in parsed if words]  # `*0` is no command
            except hiredis.HiredisError, TypeError, ValueError:
                pass  # parser 3 reports what is wrong
            self._reader = hiredis.Reader()  # the old one may hold a part of this input
        return self._exact.take(data)


def _parse_short_command(data: bytes) -> Command | None:
    """The command, if `data` is exactly one command with one or two arguments that contain no line ends."""
    parts = data.split(b"\r\n")
    lengths = _LENGTHS
    if len(parts) == 8:
        count, name_length, name, key_length, key, value_length, value, rest = parts
        if count != b"*3" or value_length != lengths[len(value)]:
            return None
        command = [name, key, value]
    elif len(parts) == 6:
        count, name_length, name, key_length, key, rest = parts
        if count != b"*2":
            return None
        command = [name, key]
    else:
        return None
    whole = name_length == lengths[len(name)] and key_length == lengths[len(key)] and not rest
    return command if whole else None


def _may_be_huge_array(data: bytes) -> bool:
    """Whether `data` contains anything that hiredis might read as a huge element count."""
    if _HUGE_ARRAY.search(data) is not None:
        return True
    # These four tests are cheaper than the regular expression.
    if b">" in data or b"~" in data or b"%" in data or b"|" in data:
        return _HUGE_RESP3_AGGREGATE.search(data) is not None
    return False


def _is_command(parsed: object) -> bool:
    if type(parsed) is not list or len(parsed) > limits.REDIS_ARGUMENTS_MAX:
        return False
    for argument in parsed:  # noqa: SIM110 a generator costs as much as all of hiredis
        if type(argument) is not bytes or len(argument) > _VALUE_BYTES_MAX:
            return False
    return True


class _IncrementalParser:
    """Parses commands piece by piece, enforcing the limits. Buffers at most one command."""

    def __init__(self, admit: Callable[[int], bool | Error]) -> None:
        self._admit = admit
        self._buffer = bytearray()

        # The present command.
        self._arguments_left = 0  # how many of its arguments are still to come
        self._arguments: Command = []
        self._size = 0  # the bytes in `_arguments`
        self._refusal: Refused | None = None  # once set, its further arguments are thrown away
        self._discarded_bytes = 0  # the total size of the arguments that are thrown away

        # The present argument.
        self._blocked = False  # `admit` has no memory for it yet
        self._awaited = 0  # its size with its header, once it is admitted and while it arrives
        self._skip = 0  # its bytes that are still to be thrown away

    @property
    def idle(self) -> bool:
        """Whether nothing is unfinished."""
        return not self._arguments_left and not self._buffer and not self._skip

    @property
    def waiting(self) -> int:
        """Bytes that are held."""
        return max(len(self._buffer), self._awaited) + self._size + _ARGUMENT_OVERHEAD_BYTES * len(self._arguments)

    def take(self, data: bytes) -> list[Item]:
        self._buffer += data
        parsed: list[Item] = []
        while self._buffer:
            state_before = len(self._buffer), self._arguments_left, self._skip
            item = self._step()
            if item is not None:
                parsed.append(item)
                if isinstance(item, ProtocolError):
                    break
            elif state_before == (len(self._buffer), self._arguments_left, self._skip):
                break  # nothing moves until more arrives
        return parsed

    def _step(self) -> Item | None:
        """Take the next header, argument or line out of the buffer. Returns the command if that completes it.

        None means "no command yet". `take` goes on if the step has consumed input or begun to skip, and else waits.
        """
        if self._skip:
            skipped = min(self._skip, len(self._buffer))
            del self._buffer[:skipped]
            self._skip -= skipped
            return None if self._skip else self._argument_done()
        if self._arguments_left:
            if self._refusal is None and not self._awaited:
                self._take_short_arguments()
            return self._argument()
        if self._buffer[0] == _STAR:
            return self._begin()
        return self._inline()

    def _begin(self) -> Item | None:
        """Take the header of a command: `*` and the number of its arguments."""
        line = self._line(_HEADER_BYTES_MAX)
        if line is None or isinstance(line, ProtocolError):
            return line

        count = _parse_decimal(line[1:])
        if count is None:
            return ProtocolError("Protocol error: invalid multibulk length")
        if count * len(_EMPTY_ARGUMENT) > limits.REDIS_SKIPPED_BYTES_MAX:  # too long even to be thrown away
            return ProtocolError(_TOO_MANY_ARGUMENTS, "TOOLARGE")
        if count > limits.REDIS_ARGUMENTS_MAX:
            self._refusal = Refused(too_large(_TOO_MANY_ARGUMENTS).reply)
        self._arguments_left = max(count, 0)
        return None

    def _take_short_arguments(self) -> None:
        """Take the short arguments that have arrived whole, at a third of the cost of `_argument`.

        The last argument is left to `_argument`, which completes the command.
        """
        buffer = self._buffer
        arguments = self._arguments
        position = 0
        while self._arguments_left > 1 and (head := _match_short_header(buffer, position)) is not None:
            length = int(head[1])
            end = head.end() + length
            if end + 2 > len(buffer) or self._size + length > limits.REDIS_COMMAND_BYTES_MAX:
                break
            arguments.append(bytes(buffer[end - length : end]))
            self._size += length
            self._arguments_left -= 1
            position = end + 2
        del buffer[:position]

    def _argument(self) -> Item | None:
        """Take one argument: `$` and its length, then its bytes. Returns the command if that completes it."""
        header_end = self._buffer.find(b"\r\n", 0, _HEADER_BYTES_MAX)
        if header_end < 0:
            return self._overlong_header()
        head = bytes(self._buffer[:header_end])
        if head[:1] != _DOLLAR:
            return ProtocolError(f"Protocol error: expected '$', got {head[:1].decode('ascii', 'backslashreplace')!r}")
        length = _parse_decimal(head[1:])
        if length is None or length < 0:
            return ProtocolError("Protocol error: invalid bulk length")

        encoded_bytes = header_end + 2 + length + 2  # the header and the argument, each with its CRLF
        if self._refusal is None and not self._awaited:
            self._refusal = self._refused(length)
            if self._blocked:
                return None  # the header stays in the buffer, so the next `take` asks again
        if self._refusal is not None:
            self._discarded_bytes += encoded_bytes
            if self._discarded_bytes > limits.REDIS_SKIPPED_BYTES_MAX:
                return ProtocolError("Protocol error: invalid bulk length")
            self._skip = encoded_bytes
            return None

        if len(self._buffer) < encoded_bytes:
            self._awaited = encoded_bytes
            return None
        self._awaited = 0
        self._arguments.append(bytes(self._buffer[header_end + 2 : header_end + 2 + length]))
        self._size += length
        del self._buffer[:encoded_bytes]
        return self._argument_done()

    def _refused(self, length: int) -> Refused | None:
        """Check an argument of this length against the limits, and ask `admit` for its memory.

        Returns the refusal if its command is to be thrown away. Otherwise `_blocked` says whether it must wait.
        """
        if length > limits.VALUE_BYTES_MAX:
            return Refused(
                too_large(f"an argument of {length:,} bytes; at most {limits.VALUE_BYTES_MAX:,} are allowed").reply
            )
        if self._size + length > limits.REDIS_COMMAND_BYTES_MAX:
            return Refused(too_large(f"a command may have at most {limits.REDIS_COMMAND_BYTES_MAX:,} bytes").reply)
        # An argument that has arrived already needs no further memory.
        admitted = len(self._buffer) >= length or self._admit(length)
        self._blocked = admitted is False
        if isinstance(admitted, Error):
            return Refused(admitted)
        return None

    def _argument_done(self) -> Item | None:
        self._arguments_left -= 1
        if self._arguments_left:
            return None

        item: Item = self._refusal or self._arguments
        self._arguments = []
        self._size = 0
        self._refusal = None
        self._discarded_bytes = 0
        return item

    def _overlong_header(self) -> ProtocolError | None:
        if len(self._buffer) < _HEADER_BYTES_MAX:
            return None
        return ProtocolError("Protocol error: invalid bulk length")

    def _inline(self) -> Item | None:
        line = self._line(limits.REDIS_INLINE_BYTES_MAX)
        if line is None or isinstance(line, ProtocolError):
            return line
        words = _split_inline(line)
        if words is None:
            return ProtocolError("Protocol error: unbalanced quotes in request")
        if len(words) > limits.REDIS_ARGUMENTS_MAX:
            return Refused(too_large(_TOO_MANY_ARGUMENTS).reply)
        return words or None  # an empty line is no command

    def _line(self, bytes_max: int) -> bytes | ProtocolError | None:
        """The next line without its end, taken out."""
        end = self._buffer.find(b"\n", 0, bytes_max)
        if end < 0:
            return ProtocolError("Protocol error: too big inline request") if len(self._buffer) >= bytes_max else None
        line = bytes(self._buffer[:end]).removesuffix(b"\r")
        del self._buffer[: end + 1]
        return line


def _split_inline(line: bytes) -> list[bytes] | None:
    """The words of an inline command; quoted words keep their spaces. None if the quotes are unbalanced."""
    words: list[bytes] = []
    line = line.strip()
    position = 0
    while position < len(line):
        match = _WORD.match(line, position)
        if match is None:
            return None
        bare, double_quoted, single_quoted = match.groups(b"")
        words.append(bare + _ESCAPED.sub(_unescaped, double_quoted) + single_quoted.replace(b"\\'", b"'"))
        position = match.end()
    return words


def _unescaped(match: re.Match[bytes]) -> bytes:
    code = match[1]
    if len(code) == len(b"x00"):
        return bytes((int(code[1:], 16),))
    return _NAMED_ESCAPES.get(code, code)


def _parse_decimal(digits: bytes) -> int | None:
    """A decimal number as RESP writes it, or None."""
    text = digits.removeprefix(b"-")
    if not text.isdigit() or len(text) > 18:  # more digits may not fit into 64 bits
        return None
    return int(digits)
