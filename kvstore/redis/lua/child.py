"""The process that runs Lua. It is started as a program, with an empty environment, and imports nothing of kvstore.

Each message on standard input and output is msgpack, after its length in four bytes.

    node   [script, keys, arguments]          keys is nil if the script is only to be compiled
    child  [SEND, sent, nil]                  any number of times
    child  [CALL, sent, [protocol, words]]    any number of times; the node answers [reply, lookup], or nil to abort
    child  [RETURN, sent, reply]

`sent` has [line, words] for each command since the last message whose reply the script does not read (`source`).
A reply is an integer, bytes, nil, an array, or a map with one of the keys ok, err, double, map, set.
`lookup` is nil, or [{argument: reply}, default]: the replies of this command on this key for every argument, valid
until a different command names the key.

Once it has loaded, the process can open no file or socket and start no other process, and its memory is bounded. A
script that uses up its processor time ends the process.
"""

import math
import os
import resource
import signal
import sys
from collections.abc import Callable
from hashlib import sha1
from importlib import import_module
from pathlib import Path
from runpy import run_path
from typing import Any, Final

SEND: Final = 0
CALL: Final = 1
RETURN: Final = 2

_DEPTH_MAX: Final = 64  # the deepest nesting of a script's reply
# The cache of compiled scripts. A script that has left it is compiled again: the node keeps the texts for EVALSHA.
_SCRIPTS_MAX: Final = 256
_COMPILED_BYTES_MAX: Final = 4 << 20
_GARBAGE_BYTES_MAX: Final = 1 << 20  # garbage may exceed the size of the cached scripts by this much
# Commands that need no reply are collected up to these bounds before they are sent.
_SENT_WORDS_MAX: Final = 384
_SENT_BYTES_MAX: Final = 256 << 10
# Commands are not charged to the script: each adds this much to its allowance, which is credited every so many calls.
_CALL_CPU_S: Final = 0.00005
_CALLS_PER_CREDIT: Final = 128
_VARIADIC: Final = frozenset((b"rpush", b"lpush", b"sadd", b"srem", b"hdel", b"zrem"))
_ADDRESS_SPACE_PER_LUA_BYTE: Final = 16
_INTEGERS: Final = range(-(1 << 63), 1 << 63)
_ABORTED: Final = "the script was aborted"


class Sandbox:
    """A Lua 5.1 state, as in Redis."""

    def __init__(self, memory_bytes: int) -> None:
        lupa = import_module("lupa.lua51")
        self._msgpack = import_module("msgspec.msgpack")
        libraries = run_path(str(Path(__file__).with_name("libraries.py")))
        source = run_path(str(Path(__file__).with_name("source.py")))
        self._type_of = lupa.lua_type

        lua = lupa.LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            unpack_returned_tuples=True,
            attribute_filter=_deny,
            max_memory=memory_bytes,
        )
        self._lua = lua
        # Metamethods of a script's tables must not run outside its protected call.
        self._rawget = lua.eval(b"rawget")

        null = lua.eval(b"newproxy()")  # a unique value, for cjson.null
        serializers = libraries["Serializers"](lua.table_from, lupa.lua_type, null)
        functions: dict[str, dict[str, Callable[..., Any]]] = {
            "internal": {"execute": self._execute, "prepared": source["prepared"]},
            "redis": {"sha1hex": _sha1hex, "setresp": self._set_protocol},
            "cjson": {"encode": serializers.json_encode, "decode": serializers.json_decode},
            "cmsgpack": {"pack": serializers.msgpack_pack, "unpack": serializers.msgpack_unpack},
            "bit": libraries["BIT"],
            "struct": libraries["STRUCT"],
        }
        tables = {}
        for library, members in functions.items():
            guarded_members = {name.encode(): _guarded(function) for name, function in members.items()}
            tables[library.encode()] = lua.table_from(guarded_members)

        # Every process would otherwise draw the same numbers. C's generator takes a seed of 31 bits.
        lua.execute(b"math.randomseed(%d)" % (int.from_bytes(os.urandom(4)) >> 1))

        sandbox = Path(__file__).with_name("sandbox.lua").read_bytes()
        self._run = lua.execute(sandbox, lua.table_from(tables), null, _SCRIPTS_MAX, _COMPILED_BYTES_MAX)
        self._live_bytes = lua.get_memory_used()  # after the last full collection
        self._reset()

    def _reset(self) -> None:
        """Forget the state of the last script."""
        self._protocol = 2  # the version of RESP that it has chosen
        self._aborted = False
        self._sent: list[tuple[int, list[bytes]]] = []  # the `sent` of the next message
        self._sent_words = 0
        self._sent_bytes = 0
        self._calls = 0
        # By key: the command, its replies by argument, and the default reply.
        self._lookups: dict[bytes, tuple[bytes, dict[bytes, Any], Any]] = {}

    def serve(self, cpu_s: float) -> None:
        """Run scripts until the node closes the pipe."""
        while True:
            script, keys, arguments = self._receive()
            signal.setitimer(signal.ITIMER_PROF, cpu_s)
            tables = () if keys is None else (self._lua.table_from(keys), self._lua.table_from(arguments))
            try:
                reply = self._to_reply(self._run(script, *tables), depth=0)
            except ValueError as error:
                reply = {"err": f"ERR {error}".encode()}
            signal.setitimer(signal.ITIMER_PROF, 0)
            self.send(RETURN, reply)

            del tables
            self._reset()
            self._collect_garbage()

    def _collect_garbage(self) -> None:
        """Free what a large script has left. At its memory limit, Lua 5.1 fails without collecting first."""
        # A collection walks all cached scripts, so it waits until it can free as much as they take.
        if self._lua.get_memory_used() > 2 * self._live_bytes + _GARBAGE_BYTES_MAX:
            self._lua.gccollect()
            self._live_bytes = self._lua.get_memory_used()

    def send(self, kind: int, body: Any) -> None:
        """Send a message, with the commands that need no reply."""
        packed = self._msgpack.encode([kind, self._sent, body])
        self._sent = []
        self._sent_words = 0
        self._sent_bytes = 0
        sys.stdout.buffer.write(len(packed).to_bytes(4, "big") + packed)
        sys.stdout.buffer.flush()

    def _receive(self) -> Any:
        head = sys.stdin.buffer.read(4)
        if not head:  # the node has closed the pipe
            signal.raise_signal(signal.SIGKILL)  # an exception could be caught by the script
        return self._msgpack.decode(sys.stdin.buffer.read(int.from_bytes(head, "big")))

    def _set_protocol(self, protocol: Any) -> tuple[()]:
        if protocol not in (2, 3):
            raise ValueError("RESP version must be 2 or 3.")
        self._protocol = protocol
        self._lookups.clear()
        return ()  # no values for Lua; see `_guarded`

    def _execute(self, line: int, count: int, *arguments: Any) -> Any:
        """Run a command of `count` words, which are either `arguments` or, if many, in one Lua table there.

        `line` is 0 if the script reads the reply. Otherwise it is the line of the script, for an error message.
        """
        if self._aborted:
            raise ValueError(_ABORTED)

        values = arguments
        if len(arguments) != count:
            table = arguments[0]
            values = tuple(table[index] for index in range(1, count + 1))
        if not values:
            return self._to_lua({"err": b"ERR Please specify at least one argument for this redis lib call"})
        try:
            words = [value if type(value) is bytes else _digits(value) for value in values]
        except TypeError:
            return self._to_lua({"err": b"ERR Lua redis lib command arguments must be strings or integers"})

        self._calls += 1
        if self._calls % _CALLS_PER_CREDIT == 0:
            left_s, _ = signal.getitimer(signal.ITIMER_PROF)
            signal.setitimer(signal.ITIMER_PROF, left_s + _CALLS_PER_CREDIT * _CALL_CPU_S)

        if self._lookups:
            lookup = self._lookups.get(words[1]) if count == 3 else None  # command, key, argument
            if lookup is not None:
                command, replies, default = lookup
                if command == words[0]:
                    return self._to_lua(replies.get(words[2], default))
            for word in words:  # the command may change these keys
                self._lookups.pop(word, None)

        if not line:
            return self._call(words)
        self._queue(line, words)
        return None

    def _queue(self, line: int, words: list[bytes]) -> None:
        """Collect a command that needs no reply. A loop that adds or removes single elements becomes one command."""
        last_line, last_words = self._sent[-1] if self._sent else (0, [])
        repeats_command_and_key = last_line == line and last_words[:2] == words[:2]
        both_have_elements = len(last_words) > 2 and len(words) > 2
        if repeats_command_and_key and both_have_elements and words[0].lower() in _VARIADIC:
            last_words += words[2:]
        else:
            self._sent.append((line, words))

        self._sent_words += len(words)
        self._sent_bytes += sum(map(len, words))
        if self._sent_words >= _SENT_WORDS_MAX or self._sent_bytes >= _SENT_BYTES_MAX:
            self.send(SEND, None)

    def _call(self, words: list[bytes]) -> Any:
        self.send(CALL, (self._protocol, words))
        answer = self._receive()
        if answer is None:
            self._aborted = True
            raise ValueError(_ABORTED)

        reply, lookup = answer
        if lookup is not None:
            command, key = words[:2]
            replies, default = lookup
            self._lookups[key] = (command, replies, default)
        return self._to_lua(reply)

    def _to_lua(self, reply: Any) -> Any:
        kind = type(reply)
        table = self._lua.table_from
        if kind is list:
            return table([*map(self._to_lua, reply)])
        if kind is dict:
            ((name, body),) = reply.items()
            if name == "map":
                body = table({self._to_lua(key): self._to_lua(value) for key, value in body})
            elif name == "set":
                body = table(dict.fromkeys(body, True))
            return table({name.encode(): body})
        if reply is None:
            return False if self._protocol == 2 else None
        return float(reply) if kind is int else reply

    def _to_reply(self, value: Any, depth: int) -> Any:
        if type(value) is bytes:
            return value
        if type(value) is bool:
            if value is False and self._protocol == 2:
                return None  # in RESP2, false is nil
            return int(value)
        if type(value) in (int, float):
            fits_64_bits = math.isfinite(value) and int(value) in _INTEGERS
            return int(value) if fits_64_bits else _INTEGERS.start
        if self._type_of(value) != "table":
            return None

        if depth > _DEPTH_MAX:
            raise ValueError("the script's reply is nested too deeply")
        typed = self._typed_reply(value, depth + 1)
        if typed is not None:
            return typed
        elements: list[Any] = []
        while (element := self._rawget(value, len(elements) + 1)) is not None:
            elements.append(self._to_reply(element, depth + 1))
        return elements

    def _typed_reply(self, table: Any, depth: int) -> Any:
        """The reply for a table with a field that names a type; None for an array."""
        field = self._rawget
        for name in ("err", "ok"):
            if type(text := field(table, name.encode())) is bytes:
                return {name: text}
        if type(number := field(table, b"double")) in (int, float):
            return {"double": float(number)}
        if type(digits := field(table, b"big_number")) is bytes:
            return digits
        verbatim = field(table, b"verbatim_string")
        if self._type_of(verbatim) == "table" and type(text := field(verbatim, b"string")) is bytes:
            return text
        if self._type_of(pairs := field(table, b"map")) == "table":
            return {"map": [[self._to_reply(part, depth) for part in pair] for pair in pairs.items()]}
        if self._type_of(members := field(table, b"set")) == "table":
            return {"set": [self._to_reply(member, depth) for member in members]}
        return None


def _digits(number: Any) -> bytes:
    if type(number) not in (int, float):
        raise TypeError
    return b"%.17g" % number


def _sha1hex(*texts: Any) -> bytes:
    if len(texts) != 1:
        raise ValueError("wrong number of arguments")
    (value,) = texts
    text = b""  # for a value that is neither a string nor a number
    if type(value) is bytes:
        text = value
    elif type(value) in (int, float):
        text = b"%.14g" % value  # as Lua converts it
    return sha1(text, usedforsecurity=False).hexdigest().encode()


def _deny(*_: object) -> None:
    raise AttributeError("scripts have no access to Python objects")


def _guarded(function: Callable[..., Any]) -> Callable[..., tuple[Any, ...]]:
    """`function` as one that returns (error message, *values): an exception would reach Lua as a Python object."""

    def call(*arguments: Any) -> tuple[Any, ...]:
        try:
            result = function(*arguments)
        except BaseException as error:
            message = str(error) or type(error).__name__
            return (message.encode(errors="replace"),)
        return (None, *result) if type(result) is tuple else (None, result)

    return call


def main(memory_bytes: str, cpu_s: str, *import_path: str) -> None:
    """Load, give up what is no longer needed, and serve."""
    # systemd signals every process of a unit at once. The node ends this one, after its last script.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)

    sys.path += import_path
    sandbox = Sandbox(int(memory_bytes))
    for name in (resource.RLIMIT_NOFILE, resource.RLIMIT_NPROC, resource.RLIMIT_FSIZE, resource.RLIMIT_CORE):
        resource.setrlimit(name, (0, 0))
    if sys.platform == "linux":
        address_space_bytes = _ADDRESS_SPACE_PER_LUA_BYTE * int(memory_bytes)
        resource.setrlimit(resource.RLIMIT_AS, (address_space_bytes, address_space_bytes))
    sandbox.send(RETURN, None)  # tells the node that this process is ready
    sandbox.serve(float(cpu_s))


if __name__ == "__main__":
    main(*sys.argv[1:])
