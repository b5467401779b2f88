"""Networking below the client protocols: the listening socket, the state of TCP connections, and HTTP/2.

May import `tls` and `util`, but not `node`.
"""
