"""Redis clients in a simulated run: they send bytes to the real Redis server of each node.

`plan` chooses the workloads of a seed, and `run` executes them. Each is a `workload.Workload`, whose `client`
connections go to the servers in `hosts`. `environment` replaces what would differ between two runs.

May import the rest of the harness and the packages below it, but not `kvcli`.
"""
