"""One availability trial: with these nodes down, does each level serve exactly what the formulas predict?

    run.py            a trial: it injects its fault once or several times, and sums up the findings
    subset.py         an injection that fails some of the nodes
    total_crash.py    an injection that kills all of them
    injection.py      what both are given, and what they find
    verification.py   compares the keys with the outcomes of their writes
    waits.py          waits for a healthy cluster, a leader or a response
    interface.py      what a trial needs of a cluster

The cluster is a real one (`odds.clusters`) or a simulated one (`odds.simulated`). `odds.kinds` lists the requests,
`odds.probes` judges them, and `odds.scheduler` runs a whole plan of trials.
"""
