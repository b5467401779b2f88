"""Builds: a project's bundle, its locked packages, and the environment that they are installed in.

May import `process`.
"""
