"""Deployments as the store holds them: releases, settings, secrets, routes and scaling policies.

May import `build`, `process` and `registry`.
"""
