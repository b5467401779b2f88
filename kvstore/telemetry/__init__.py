"""Metrics, logs and the audit log.

May import `model` and the layers below it, but nothing that it measures.
"""
