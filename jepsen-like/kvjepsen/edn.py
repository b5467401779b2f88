"""Reads EDN, Clojure's notation for data, as the values of JSON. Invalid input raises ValueError.

Vectors, lists and sets become lists. Keywords become strings with their colon, and other atoms that JSON lacks
become their text. A tag such as `#object` is dropped, since histories hold arbitrary exceptions and records.
"""

import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, Final

_DEPTH_MAX: Final = 100

_TOKEN: Final = re.compile(
    r"""
    (?P<comment> ;.* )
    | (?P<open> [\[({] | \#\{ )
    | (?P<close> [\])}] )
    | (?P<string> \#?"(?:[^"\\]|\\.)*+" )    # with #, a regular expression
    | (?P<tag> \#[A-Za-z:][^\s,;"\[\](){}]* )
    | (?P<atom> (?:\\.|[^\s,;"\[\](){}])[^\s,;"\[\](){}]* )
    | (?P<unclosed> " )
    """,
    re.VERBOSE,
)
_CLOSERS: Final = {"[": "]", "(": ")", "{": "}", "#{": "}"}
_CONSTANTS: Final = {"nil": None, "true": True, "false": False}
_INTEGER: Final = re.compile(r"[+-]?[0-9]+N?")
_ESCAPE: Final = re.compile(r"\\(.)")
_ESCAPED: Final = {"n": "\n", "t": "\t", "r": "\r", "b": "\b", "f": "\f", '"': '"', "\\": "\\"}


def read_first(text: str) -> tuple[Any, str]:
    """The first value in `text`, and the text after it."""
    tokens = _tokens([text])
    token = next(tokens, None)
    if token is None:
        raise ValueError("a value is missing")
    value, last_token = _read(token, tokens, depth=0)
    return value, text[last_token.end() :]


def read_items(lines: Iterable[str]) -> Iterator[Any]:
    """The values in `lines`, one by one. If all are inside one vector or list, that is read in the same way."""
    tokens = _tokens(lines)
    closer = None
    for position, token in enumerate(tokens):
        if position == 0 and token[0] in ("[", "("):
            closer = _CLOSERS[token[0]]
        elif token[0] == closer:
            closer = None
        else:
            value, _ = _read(token, tokens, depth=0)
            yield value
    if closer:
        raise ValueError(f"{closer} is missing at the end")


def as_text(value: Any) -> str:
    """A string as it is, and any other value as JSON."""
    return value if isinstance(value, str) else json.dumps(value)


def _tokens(lines: Iterable[str]) -> Iterator[re.Match[str]]:
    for line in lines:
        for token in _TOKEN.finditer(line):
            if token.lastgroup == "unclosed":
                raise ValueError("a string does not end in its line")
            if token.lastgroup not in ("comment", "tag"):
                yield token


def _read(first: re.Match[str], tokens: Iterator[re.Match[str]], depth: int) -> tuple[Any, re.Match[str]]:
    """The value that starts with the token `first`, and its last token."""
    text = first[0]
    if first.lastgroup == "close":
        raise ValueError(f"unexpected {text}")
    if first.lastgroup != "open":
        return _scalar(text), first
    if depth == _DEPTH_MAX:
        raise ValueError("a value is nested too deeply")

    elements: list[Any] = []
    for token in tokens:
        if token[0] == _CLOSERS[text]:
            return (_map(elements) if text == "{" else elements), token
        element, _ = _read(token, tokens, depth + 1)
        elements.append(element)
    raise ValueError(f"{_CLOSERS[text]} is missing at the end")


def _scalar(text: str) -> Any:
    if text.startswith('"'):
        return _ESCAPE.sub(lambda escape: _ESCAPED.get(escape[1], escape[0]), text[1:-1])
    if _INTEGER.fullmatch(text):
        return int(text.removesuffix("N"))
    return _CONSTANTS.get(text, text)


def _map(elements: list[Any]) -> dict[str, Any]:
    if len(elements) % 2:
        raise ValueError("a map has a key without a value")

    keys = elements[::2]
    # Other keys than keywords can differ in what this reader drops, such as a tag.
    keywords = [key for key in keys if isinstance(key, str) and key.startswith(":")]
    if repeated := [keyword for keyword, count in Counter(keywords).items() if count > 1]:
        raise ValueError(f"a map has {repeated[0]} twice")
    return dict(zip(map(as_text, keys), elements[1::2], strict=True))
