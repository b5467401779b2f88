"""How commands reach the cluster: profiles, credentials, levels, pooled clients and idempotency keys.

May import the other helpers of `kvcli` and the product, but not `kvcli.commands`.
"""
