"""Reads on top of a `Machine`: dry runs of steps, and the contents, names and sizes of keys of all types.

May import the parts that `kvstore.state` lists below it, and the layers below that package.
"""
