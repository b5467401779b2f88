"""Networking below the client protocols: the listening socket and HTTP/2.

May import `tls` and `util`, but not `node`.
"""
