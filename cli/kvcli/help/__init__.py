"""Help for the user: help pages, examples, completion, and advice in error messages.

May import the other helpers of `kvcli` and the product, but not `kvcli.commands`.
"""
