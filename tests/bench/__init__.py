"""Benchmarks. Each module in this directory is a command, `python -m tests.bench.NAME`; their results are in
docs/reference/benchmarks.md.

support/      processes, clusters of kvstore, workloads and Markdown output
generators/   load generators
comparison/   the measurements and the report of `compare`
clusters/     the clusters that `compare` starts
systems/      the drivers that load those clusters
"""
