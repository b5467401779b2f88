"""Saving the contents as a sequence of frames, loading them, and checking that they can be loaded.

    snapshot_format.py    the frames and the header
    snapshot.py           writes them
    snapshot_loader.py    loads them
    snapshot_verifier.py  checks them without keeping the data

May import the parts that `kvstore.state` lists below it, and the layers below that package.
"""
