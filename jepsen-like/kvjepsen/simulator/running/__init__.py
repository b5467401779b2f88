"""Runs one plan or many seeds, also with workers, and shrinks a plan that fails."""
