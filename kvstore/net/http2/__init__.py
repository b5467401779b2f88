"""HTTP/2 for servers (RFC 9113), on asyncio: what gRPC needs, and bounds on what one client can use.

frames.py       the layout of frames, and how they are made
headers.py      header blocks: decoded with HPACK, made without its state
bounds.py       what one client may do in a second
stream.py       one request and its answer, as the application sees them
connection.py   one connection: frames in, frames out
server.py       all connections of a listener: keepalive, idle timeout, shutdown

May import the rest of `net`, and the layers below it.
"""
