"""Checks the replies of a Redis server against a sequential model. Nothing here shares code with `kvstore.redis`."""
