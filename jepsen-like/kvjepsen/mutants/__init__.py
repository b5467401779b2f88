"""Mutants: deliberate bugs in the product, which the harness and the simulator must detect.

This package may import the product code that the mutants patch, and the workloads that detect the mutants.
"""
