"""The platform for services: agents that discover, deploy and scale them, built on the store's client.

Programs import `client`, `deployments`, `releases` and `scaling`. The packages are internal; `pyproject.toml` lists
their layers.
"""
