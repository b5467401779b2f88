"""Load generators: wrk, redis-benchmark, and small programs of our own for the other protocols (see native.py)."""
