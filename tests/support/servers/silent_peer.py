"""Makes the client's end of a connection behave like a machine that has lost its network: it acknowledges nothing."""

import asyncio
import ctypes
import socket
import struct
import sys

import pytest

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs the socket filters of Linux")

_SO_ATTACH_FILTER = 26
_SO_DETACH_FILTER = 27
_BPF_RETURN = 0x06


def drop_incoming_packets(writer: asyncio.StreamWriter) -> None:
    """Attach a filter to the socket that accepts 0 bytes of each packet. The client can still send."""
    program = ctypes.create_string_buffer(struct.pack("HBBI", _BPF_RETURN, 0, 0, 0))
    description = struct.pack("HP", 1, ctypes.addressof(program))
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, description)


def accept_incoming_packets(writer: asyncio.StreamWriter) -> None:
    """Remove that filter. The peer's retransmissions then arrive."""
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)
