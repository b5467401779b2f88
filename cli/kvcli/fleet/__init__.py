"""Helpers of the commands for services: `kv deploy`, `kv agent` and `kv logs`.

May import the other helpers of `kvcli` and the product, but not `kvcli.commands`.
"""
