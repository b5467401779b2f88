"""A node's snapshots: when they are taken, and how they are received, checked and replaced.

`compaction` takes them and drops the log that they cover. `disk_recovery`, `key_rotation` and `snapshot_repair` ask it
for one ahead of time.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
