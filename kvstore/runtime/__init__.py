"""What the processes of a node share: start-up, resource limits, monitoring and the wiring of client protocols.

Imported by `server` and `workers`; may import the protocols and everything below them.
"""
