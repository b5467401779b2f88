"""Leader election: of all processes that run this, one leads at a time. When it ends or dies, the next one leads."""

import socket

from kvstore.client import Client
from kvstore.client.txn import Put

with Client() as kv, kv.elect("scheduler", socket.gethostname(), ttl=10) as leadership:
    for step in range(3):
        # The guard refuses the write of a leader that has been replaced and does not know it yet.
        if not leadership.held or not kv.txn(leadership.guard, Put("scheduler-step", str(step))).succeeded:
            break
        print("leading, step", step)
