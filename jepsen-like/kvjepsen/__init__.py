"""The test harness: it runs workloads on a cluster, injects faults, and checks the recorded history.

This package may import `kvcluster` and `kvstore`, but not `kvcli`. Only what tests the platform imports `kvfleet`.
"""
