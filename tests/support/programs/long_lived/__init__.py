"""Applications for `tests/e2e/store/test_long_lived_clients.py`, in one module for each protocol."""
