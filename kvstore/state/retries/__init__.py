"""The tables that recognize a repeated write, so that it is applied once.

May import the parts that `kvstore.state` lists below it, and the layers below that package.
"""
