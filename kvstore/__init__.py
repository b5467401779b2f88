"""kvstore: a replicated key-value store with a write level per request.

It imports no other package of this project. `pyproject.toml` lists its layers.
"""

import sys

__version__ = "0.22.0"

if sys.version_info < (3, 14):  # noqa: UP036  # an editable installation runs new sources in its old environment
    raise ImportError(f"kvstore {__version__} needs Python 3.14 or newer: make a new environment with it")
