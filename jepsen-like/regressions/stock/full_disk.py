"""Writes until the journal's file system is full. Prints a line for every hundred acknowledged writes."""

import sys

from regressions.stock.stepped_cluster import SteppedCluster

cluster = SteppedCluster("a", directory=sys.argv[1])
cluster.advance(2.0)
for number in range(1_000_000):
    answers = cluster.nodes["a"].write(f"k{number}", "v" * 1_000)
    try:
        cluster.advance(0.15)
    except OSError as error:  # the library's own thread logs it and goes on
        print(error, file=sys.stderr, flush=True)
    if answers == [0] and number % 100 == 0:
        print(number, flush=True)
