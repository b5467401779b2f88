"""Scraping and parsing the nodes' metrics, for `kv top` and `kv doctor`.

May import the other helpers of `kvcli` and the product, but not `kvcli.commands`.
"""
