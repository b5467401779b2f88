"""The harness: it puts load on a cluster, injects faults, and checks the recorded history.

May import `kvfleet`, `kvcluster` and `kvstore`, but not `kvcli`.
"""
