"""How many examples a property test draws."""

from hypothesis import settings


def examples(count: int) -> int:
    """`count` in runs that draw new examples. The default run repeats the same ones each time, and takes a quarter."""
    return count // 4 if settings.default.derandomize else count
