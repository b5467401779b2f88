"""The simulator: whole clusters on virtual time, with clients, faults and checks that a seed determines.

`planning` draws the plan of a seed, and `running` carries it out. `workloads`, `redis`, `odd_requests` and `probers`
send requests, amid `faults` and an operator's `procedures`, to nodes in a simulated `environment`. In the end,
`guards` asks for what must be refused.

`checks` judges what clients saw. `invariants` looks into nodes and the log. `kvjepsen.checking.excuses` has what either
may let pass. A client may read a fact from a node to narrow an excuse.

`platform` has simulations of its own, for the platform for services.

This package may import `mutants` and `kvstore.testing`.
"""
