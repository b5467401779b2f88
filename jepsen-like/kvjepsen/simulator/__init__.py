"""The simulator: whole clusters on virtual time, with clients, faults and checks that a seed determines.

`checks`, `registers` and `level_one` judge what clients saw. `invariants` looks into nodes and the log.
`checking.excuses` has what either may let pass. A client may read a fact from a node to narrow an excuse.

This package may import `mutants` and `kvstore.testing`.
"""
