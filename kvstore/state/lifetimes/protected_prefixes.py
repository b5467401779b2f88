"""Protected prefixes, whose keys are neither flushed nor evicted.

A prefix is protected by a marker key named `PROTECTION_MARKER_PREFIX` + prefix. The markers are replicated, backed up
and exported like other keys.
"""

from collections.abc import Iterator
from typing import Final, Protocol

from kvstore.model.primitives import prefix_end

PROTECTION_MARKER_PREFIX: Final = b"__protected__/"
_BUILT_IN_PROTECTED_PREFIXES: Final = (PROTECTION_MARKER_PREFIX, b"fleet/")


class _Names(Protocol):
    def names(self, start: bytes, end: bytes | None) -> Iterator[bytes]: ...


def protected_prefixes(state: _Names) -> tuple[bytes, ...]:
    """The built-in protected prefixes and the configured ones."""
    markers = state.names(PROTECTION_MARKER_PREFIX, prefix_end(PROTECTION_MARKER_PREFIX))
    configured = (marker.removeprefix(PROTECTION_MARKER_PREFIX) for marker in markers)
    return (*_BUILT_IN_PROTECTED_PREFIXES, *filter(None, configured))
