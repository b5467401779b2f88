"""What the tables are built from: the sorted map, stored records, their hashes, and the sizes of Redis databases.

May import the parts that `kvstore.state` lists below it, and the layers below that package.
"""
