"""Checks from outside the nodes: they judge the responses that clients saw, and the errors that nodes logged."""
