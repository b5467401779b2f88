"""Destroys every subset of a cluster's disks, and checks that a write survives if any disk that held it does."""
