"""Recovery of the data directory: snapshots, backups, restores, key rotation and full disks.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
