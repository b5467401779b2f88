"""Mutants: deliberate bugs in the product, which the harness and the simulator must detect.

This package may import the product code that the mutants patch, and the workloads that detect the mutants.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager

Patch = AbstractContextManager[object]
"""Changes the product in this process, until the end of its `with` block."""

Mutant = Callable[[], Patch]
