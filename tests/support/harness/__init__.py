"""Helpers for tests of the harness: recorded histories, oracles and a small store with known bugs."""
