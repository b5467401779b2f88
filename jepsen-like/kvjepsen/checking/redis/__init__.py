"""Checks the replies of a Redis server against a sequential model. Nothing here shares code with `kvstore.redis`.

May import `kvjepsen.checking` and the records and limits of the harness.
"""
