"""Programs that a run starts as processes: instrumented nodes, and the receiver of webhooks.

This package may import `mutants` and the product, but not `run`.
"""
