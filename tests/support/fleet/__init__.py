"""Helpers for tests of the platform: hosts, example projects and load."""
