"""Node services for streams, queues and collections, such as blocking reads.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
