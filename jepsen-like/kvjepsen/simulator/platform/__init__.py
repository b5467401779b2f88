"""Simulations of the platform for services: its registry (`fleet`), its `deployments`, and its `traffic` under load.

The other modules stand in for hosts, processes and HAProxy. No other part of the simulator may import `kvfleet`.
"""
