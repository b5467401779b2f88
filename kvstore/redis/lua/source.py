"""Prepares the text of a script for compiling. Part of the child: it imports nothing of kvstore.

The script need not wait for the reply of a `redis.call` that is a statement of its own. It becomes `redis.__send`, and
reaches the node together with the next message. If it fails, the node ignores the rest of the script, which is what the
error would have caused. That does not hold for a script that can catch errors, so all of its calls wait.

Line numbers never change.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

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


class _Call(NamedTuple):
    """A call of the form `library.function(...)`, by the indices of its tokens."""

    library: int
    function: int
    opening: int
    closing: int
    is_statement: bool


def _is_string(token: bytes) -> bool:
    return token[:1] in (b'"', b"'") or (token[:1] == b"[" and len(token) > 1)


def prepared(text: bytes) -> bytes:
    """`text`, which must be valid Lua, with two kinds of calls rewritten:

    redis.call("set", k, v)         redis.__send(LINE,"set", k, v)    it needs no reply
    return redis.call("get", k)     return (redis.call("get", k))     a tail call would lose the line of an error
    """
    matches = [match for match in _TOKEN.finditer(text) if match["comment"] is None]
    tokens = [match[0] for match in matches] + [b""]  # the padding also serves as index -1
    may_send = not _is_opaque(tokens)

    replacements: dict[int, bytes] = {}  # by the index of the token
    line = 1
    counted_to = 0
    for call in sorted(_calls(tokens)):
        library = tokens[call.library]
        function = tokens[call.function]
        has_arguments = call.closing > call.opening + 1
        if may_send and call.is_statement and (library, function) == (b"redis", b"call") and has_arguments:
            position = matches[call.opening].start()
            line += text.count(b"\n", counted_to, position)
            counted_to = position
            replacements[call.function] = b"__send"
            replacements[call.opening] = b"(%d," % line
        elif tokens[call.library - 1] == b"return" and library in (b"redis", b"cjson") and function in _ONE_RESULT:
            replacements[call.library] = b"(" + library
            replacements[call.closing] = b"))"
    return _replace_tokens(text, matches, replacements)


def _is_opaque(tokens: list[bytes]) -> bool:
    """Whether the script may catch an error or replace `redis`. Fields, such as `redis.pcall`, do not count."""
    for index, token in enumerate(tokens):
        if token in _OPAQUE:
            is_field = tokens[index - 1] == b"."
            selects_from_redis = token == b"redis" and tokens[index + 1] == b"."
            if not is_field and not selects_from_redis:
                return True
    return False


def _calls(tokens: list[bytes]) -> Iterator[_Call]:
    open_brackets: list[int] = []
    for index, token in enumerate(tokens):
        if token in (b"(", b"{"):
            open_brackets.append(index)
        elif token == b"}":
            open_brackets.pop()
        elif token == b")":
            opening = open_brackets.pop()
            library = opening - 3
            if library < 0 or tokens[library + 1] != b".":
                continue

            before = tokens[library - 1]
            # A semicolon separates statements, but also the fields of a table.
            is_table_field = before == b";" and open_brackets and tokens[open_brackets[-1]] == b"{"
            is_expression = before in _BEFORE_EXPRESSION or is_table_field or _continues(tokens[index + 1])
            yield _Call(library, opening - 1, opening, index, is_statement=not is_expression)


def _replace_tokens(text: bytes, matches: list[re.Match[bytes]], replacements: dict[int, bytes]) -> bytes:
    parts: list[bytes] = []
    position = 0
    for index, replacement in sorted(replacements.items()):
        start, end = matches[index].span()
        parts += (text[position:start], replacement)
        position = end
    return b"".join([*parts, text[position:]])


def _continues(token: bytes) -> bool:
    """Whether `token` uses the result of the call before it."""
    return token in (b".", b":", b"[", b"(", b"{") or _is_string(token)
