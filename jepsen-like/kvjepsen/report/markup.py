"""Builds escaped HTML and SVG, and formats numbers, times and values."""

import html
from collections.abc import Iterable, Sequence
from decimal import Decimal
from typing import Any, Final

from kvjepsen import limits

# Markup: a plain string is always text, and only `Html` is markup.
#
# Keys and values are untrusted. Everything that is not `Html` is made printable, truncated and escaped, here and
# nowhere else. A page built with `tag` is therefore safe from injection and bounded in size.


# Elements that have no closing tag.
_VOID_ELEMENTS: Final = frozenset({"br", "meta"})


class Html(str):
    """Trusted markup, which is not escaped."""

    __slots__ = ()


type Child = "str | int | Iterable[Child] | None"


def printable(text: str, chars_max: int = limits.REPORT_TEXT_CHARS_MAX) -> str:
    """Return `text` on one line, with unprintable characters escaped and the middle cut out if it is too long.

    Right-to-left marks and the like are escaped too, so a value cannot change how the text around it reads.
    """
    text = _truncate(text, chars_max)
    errors = "surrogateescape" if _has_only_byte_surrogates(text) else "backslashreplace"
    valid_text = text.encode("utf-8", errors).decode("utf-8", "backslashreplace")
    escaped = "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in valid_text)
    return _truncate(escaped, chars_max)  # again, because escaping makes the text longer


def tag(name: str, /, *children: Child, **attributes: str | float | None) -> Html:
    """Build an HTML element, omitting attributes that are None.

    In attribute names, a trailing underscore is dropped and other underscores become hyphens.
    """
    opened = "".join([name, *(_render_attribute(key, value) for key, value in attributes.items() if value is not None)])
    return Html(f"<{opened}>" if name in _VOID_ELEMENTS else f"<{opened}>{join(*children)}</{name}>")


def join(*children: Child) -> Html:
    """Concatenate the children, escaping those that are not Html."""
    return Html("".join(map(_render_child, children)))


def coordinate(value: float) -> str:
    """Format a coordinate to a tenth of a pixel."""
    return f"{value:.1f}".removesuffix(".0")


def _render_child(child: Child) -> str:
    if child is None:
        return ""
    if isinstance(child, Html):
        return child
    if isinstance(child, str):
        return html.escape(printable(child), quote=False)
    return f"{child:,}" if isinstance(child, int) else join(*child)


def _render_attribute(name: str, value: str | float) -> str:
    if isinstance(value, Html):
        text: str = value  # an SVG path: only numbers and letters, and must not be truncated
    else:
        text = html.escape(coordinate(value) if isinstance(value, float) else printable(str(value)))
    return f' {name.rstrip("_").replace("_", "-")}="{text}"'


def _truncate(text: str, chars_max: int) -> str:
    if len(text) <= chars_max:
        return text
    return f"{text[: chars_max // 2]}…{text[len(text) - (chars_max - 1) // 2 :]}"


def _has_only_byte_surrogates(text: str) -> bool:
    """Whether every surrogate code point in `text` stands for an undecodable byte (PEP 383)."""
    try:
        text.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        return False
    return True


# Formatting of numbers, times and values, consistent across the page.

_LABEL_CHARS_MAX: Final = 28
_CELL_CHARS_MAX: Final = 80
_NAMES_MAX: Final = 20


def cell_value(shown: Any) -> str:
    """Format a value for a table cell."""
    return _format_value(shown, _CELL_CHARS_MAX)


def short_value(shown: Any) -> str:
    """Format a value for a label in a plot."""
    return _format_value(shown, _LABEL_CHARS_MAX)


def key_name(key: str | None) -> str:
    """Format a key. Single-register histories have no key."""
    return "the register" if key is None else f"key {_format_value(key, _CELL_CHARS_MAX)}"


def format_seconds(ns: int) -> str:
    """Format a time in the run, like 12.3 s, which is precise enough to tell faults apart."""
    return f"{ns / 1e9:.1f} s"


def format_milliseconds(ms: float) -> str:
    """Format a duration with about three significant digits: 0.12 ms, 4.5 ms, 320 ms, 2.40 s."""
    if ms >= 1_000:
        return f"{ms / 1_000:.2f} s"
    if ms < 1:
        return f"{ms:.2f} ms"
    return f"{ms:.1f} ms" if ms < 100 else f"{ms:.0f} ms"


def statistic(number: Any) -> str:
    """Format a checker's statistic, of any type."""
    if isinstance(number, bool) or number is None:
        return {True: "yes", False: "no", None: "-"}[number]
    if isinstance(number, int):
        return f"{number:,}"
    if isinstance(number, float):
        # Below 100: three significant digits, which Decimal writes without an exponent.
        return f"{number:,.0f}" if abs(number) >= 100 else f"{Decimal(f'{number:.3g}'):f}"
    return printable(str(number), _CELL_CHARS_MAX)


def name_list(items: Iterable[str]) -> str:
    """Format a list like "n1, n2, n3", shortened if it is long."""
    texts = [str(item) for item in items]
    more = f" and {len(texts) - _NAMES_MAX:,} more" if len(texts) > _NAMES_MAX else ""
    return ", ".join(printable(item, _CELL_CHARS_MAX) for item in texts[:_NAMES_MAX]) + more


def humanize(name: str) -> str:
    """Turn an identifier into words: max_staleness becomes max staleness."""
    return name.replace("_", " ")


def note(*text: Any) -> Html:
    """A note below a plot or table."""
    return tag("p", *text, class_="note")


def truncation_note(shown: int, total: int, what: str) -> Html | None:
    """Return a note that only `shown` of `total` items are shown, or None if all are."""
    return None if shown >= total else note(f"The first {shown:,} of {total:,} {what}; the files have the others.")


def table(head: Sequence[str], rows: Iterable[Sequence[Child]], class_: str = "") -> Html:
    """A table that scrolls horizontally in a narrow window."""
    columns = tag("tr", *(tag("th", name, scope="col") for name in head))
    body = [tag("tr", *(tag("td", cell) for cell in row)) for row in rows]
    return tag("div", tag("table", tag("thead", columns), tag("tbody", *body), class_=class_ or None), class_="wide")


def verbatim(text: str) -> Html:
    """A block that shows `text` in full, with its line breaks. The caller bounds its length."""
    size = limits.REPORT_TEXT_CHARS_MAX  # longer text would be truncated, so each line is passed in pieces
    lines = (join(line[start : start + size] for start in range(0, len(line), size)) for line in text.splitlines())
    return tag("pre", tag("code", Html("\n".join(lines))), class_="command")


def paragraph(*text: Any) -> Html:
    """A paragraph of body text."""
    return tag("p", join(*text))


def _format_value(value: Any, chars_max: int) -> str:
    if value is None:
        return "nothing"
    return printable(value if isinstance(value, str) else repr(value), chars_max)
