"""Writes at level QUORUM and ALL. `writes.py` is the entry point, and passes writes at ONE on to `hinted`.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
