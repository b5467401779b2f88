"""Small helpers that know nothing of nodes: clocks, text files, request ids and CloudEvents.

May import only `errors` and `limits`.
"""
