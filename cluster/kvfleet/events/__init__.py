"""Webhooks and schedules.

May import `process` and `registry`.
"""
