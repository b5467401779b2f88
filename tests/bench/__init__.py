"""Benchmarks. Each module in this directory is a command, `python -m tests.bench.NAME`; their results are in
docs/reference/benchmarks.md.

support/      processes, workloads and Markdown output
generators/   load generators
clusters/     the clusters of kvstore, etcd and Redis that they load
"""
