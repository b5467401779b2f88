"""Load generators: wrk, redis-benchmark, and a program of our own for etcd's gRPC API (see native.py)."""
