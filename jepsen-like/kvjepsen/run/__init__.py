"""A run against real processes: its plan, its execution and its verdict.

The runner imports workloads, nemeses and checkers; they may import the other modules here.
"""
