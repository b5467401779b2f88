"""Helpers for tests of the store's core: stepped clusters, models of the journal, and keys."""
