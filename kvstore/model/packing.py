"""Fast MessagePack encoding, for data that is packed with every log entry."""

from collections.abc import Callable
from typing import Any, Final

import msgpack

pack: Final[Callable[[Any], bytes]] = msgpack.Packer().pack
"""The same bytes as `msgpack.packb`, which allocates a packer and its buffer for each call."""
