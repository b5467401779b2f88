"""Builds a release: packs a project into a bundle, locks its dependencies, and installs them in a virtual environment.

May import `process`.
"""
