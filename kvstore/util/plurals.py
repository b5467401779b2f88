"""Counts with their nouns, for messages and reports."""


def plural(count: int, one: str, many: str | None = None) -> str:
    """A count with its noun: "1 key", "2,000 keys". `many` replaces a plural that is not `one` plus "s"."""
    noun = one if count == 1 else (many or f"{one}s")
    return f"{count:,} {noun}"
