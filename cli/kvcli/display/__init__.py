"""Output beyond plain results: progress bars, live screens, plots and failed histories.

May import the other helpers of `kvcli` and the product, but not `kvcli.commands`.
"""
