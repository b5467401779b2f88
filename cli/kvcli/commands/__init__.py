"""One module for each command; `kvcli.catalog` lists them.

May import every helper of `kvcli`. Heavy imports stand inside functions, so that `kv` starts quickly.
"""
