"""Parsers for arguments: dates, transactions, settings and encryption keys.

May import the other helpers of `kvcli` and the product, but not `kvcli.commands`.
"""
