"""Plugins for pytest, and the event loop of in-process tests."""
