"""kvstore: a replicated key-value store with a write level per request.

It imports no other package of this project, except that `kvstore.limits` forwards the old names of their limits.
`pyproject.toml` lists its layers.
"""

__version__ = "0.21.0"
