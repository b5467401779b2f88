"""Reads at every level. `reads.py` is the entry point.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
