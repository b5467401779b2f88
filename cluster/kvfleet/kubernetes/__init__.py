"""Kubernetes as a target of deployments: `manifest` makes the objects, `releases` applies them with `kubectl`.

May import `deploy` and the packages below it.
"""
