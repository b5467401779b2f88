"""The HTTP, Redis and etcd servers on loopback, backed by an in-memory store."""
