"""Prepares the text of a script for compiling. Part of the child: it imports nothing of kvstore.

The script need not wait for the reply of a `redis.call` that is a statement of its own. It becomes `redis.__send`, and
reaches the node together with the next message. If it fails, the node ignores the rest of the script, which is what the
error would have caused. That does not hold for a script that can catch errors, so all of its calls wait.

Line numbers never change.
"""

import re
from typing import Final

_TOKEN: Final = re.compile(
    rb"""(?P<comment>--(?:\[(=*)\[.*?\]\2\]|[^\n]*))
    |\[(=*)\[.*?\]\3\] | "(?:[^"\\]|\\.)*" | '(?:[^'\\]|\\.)*' | \w+ | \.{1,3} | \S""",
    re.DOTALL | re.VERBOSE,
)
# With one of these a script can catch an error, or replace `redis`.
_OPAQUE: Final = frozenset((b"pcall", b"xpcall", b"_G", b"rawset", b"redis"))
_ONE_RESULT: Final = frozenset((b"call", b"encode", b"decode"))
_BEFORE_EXPRESSION: Final = frozenset(
    b"and or not if elseif while until in return function local for = ( [ { , . : .. + - * / % ^ # < > ~".split()
)


def _is_string(token: bytes) -> bool:
    return token[:1] in (b'"', b"'") or (token[:1] == b"[" and len(token) > 1)


def prepared(text: bytes) -> bytes:
    """`text`, which must be valid Lua, with the calls that need no reply marked, and without tail calls of libraries,
    which would lose the line number of an error.
    """
    found = [match for match in _TOKEN.finditer(text) if match["comment"] is None]
    tokens = [*(match[0] for match in found), *[b""] * 5]  # the padding also serves as index -1
    may_send = not any(
        token in _OPAQUE and tokens[at - 1] != b"." and (token != b"redis" or tokens[at + 1] != b".")
        for at, token in enumerate(tokens)
    )
    edits: list[tuple[int, int, bytes]] = []
    opened: list[int] = []
    line, counted_to = 1, 0
    for at, token in enumerate(tokens):
        if token in (b"(", b"{"):
            opened.append(at)
        elif token in (b")", b"}"):
            left = opened.pop()
            first, after = left - 3, tokens[at + 1]
            if token == b"}" or first < 0 or tokens[first + 1] != b".":
                continue
            before = tokens[first - 1]
            in_table = before == b";" and opened and tokens[opened[-1]] == b"{"
            is_statement = not (before in _BEFORE_EXPRESSION or in_table or _continues(after))
            if may_send and is_statement and tokens[first:left] == [b"redis", b".", b"call"] and at > left + 1:
                position = found[left].start()
                line += text.count(b"\n", counted_to, position) - text.count(b"\n", position, counted_to)
                counted_to = position
                edits += [(*found[left - 1].span(), b"__send"), (*found[left].span(), b"(%d," % line)]
            elif before == b"return" and tokens[first] in (b"redis", b"cjson") and tokens[first + 2] in _ONE_RESULT:
                edits += [(found[first].start(), found[first].start(), b"("), (*found[at].span(), b"))")]
    parts: list[bytes] = []
    position = 0
    for start, end, replacement in sorted(edits):
        parts += (text[position:start], replacement)
        position = end
    return b"".join([*parts, text[position:]])


def _continues(token: bytes) -> bool:
    """Whether `token` uses the result of the call before it."""
    return token in (b".", b":", b"[", b"(", b"{") or _is_string(token)
