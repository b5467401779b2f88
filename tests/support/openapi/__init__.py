"""Fuzzing of the HTTP API with Schemathesis."""
