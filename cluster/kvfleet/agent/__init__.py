"""The agent's process: its settings, its HTTP and Consul APIs, and the wiring of all other packages.

May import every other package of the platform.
"""
