"""The test harness: it runs workloads on a cluster, injects faults, and checks the recorded history.

This package may import `kvfleet`, `kvcluster` and `kvstore`, but not `kvcli`.
"""
