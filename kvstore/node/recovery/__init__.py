"""Recovery: a new cluster from a backup or from surviving directories, and what a node checks when it starts.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
