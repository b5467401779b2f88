"""Saving the contents as a sequence of frames, loading them, and checking that they can be loaded.

May import the parts that `kvstore.state` lists below it, and the layers below that package.
"""
