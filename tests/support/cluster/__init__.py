"""Helpers for clusters of real processes."""
