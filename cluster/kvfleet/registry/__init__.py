"""The service registry: instances, their health checks, and discovery by DNS.

May import the store's client, and nothing else of the platform.
"""
