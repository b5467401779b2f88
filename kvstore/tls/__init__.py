"""TLS for listeners and between peers: certificates from files, bounded handshakes, streams, and why one failed.

Serving and dialing need nothing but Python's ssl module; what makes certificates (`authority`) knows the library
`cryptography`.

May import `config` and the other low layers, but no protocol.
"""
