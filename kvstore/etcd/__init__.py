"""etcd's API, version 3, over gRPC and its JSON gateway.

May import `http`, `service` and the layers below them.
"""
