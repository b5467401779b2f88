"""Certificates, tokens, and the expected permissions of every request."""
