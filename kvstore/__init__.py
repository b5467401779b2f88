"""kvstore: a replicated key-value store with a write level per request.

It imports no other package of this project. `pyproject.toml` lists its layers.
"""

__version__ = "0.21.0"
