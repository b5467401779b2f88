"""The bodies of requests that both a node and a client read, so that both accept and refuse the same.

May import `errors` and `limits`.
"""
