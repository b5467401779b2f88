"""Mutation testing: `python -m tests.mutation --help`.

mutmut and cosmic-ray do not fit. Neither removes a statement, such as a sync or a permission check, and neither selects
tests by the line that they cover, without which a mutant costs minutes here.
"""
