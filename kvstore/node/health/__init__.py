"""Whether a node can serve, and how it reacts to slow disks, stalled commits and low memory.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
