"""The range of a request that covers some known keys."""

from typing import Any

from kvstore import limits
from kvstore.model.primitives import prefix_end, successor


def span(first: bytes, last: bytes) -> dict[str, Any]:
    """The arguments of `list_keys` and `dump` for the keys from `first` up to and including `last`."""
    if first == last:
        return {"key": first}

    # A bound may be no longer than a key. No other key begins with one of that length, so both ends select the same.
    end = successor(last) if len(last) < limits.KEY_BYTES_MAX else prefix_end(last)
    return {"start": first, "end": end}
