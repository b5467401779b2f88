"""Writes at level QUORUM and ALL. `writes.py` is the entry point, and passes writes at ONE on to `hinted`.

The modules, in the order in which a follower's write meets them:

    awaited_writes.py     lets a coroutine await the write
    writes.py             admits it (`waiting_limit.py`), and attempts it until it has an outcome
    write_group.py        tracks the writes that are attempted together
    write_forwarding.py   sends them to the leader (`in_flight_limit.py`)
    forwarded_writes.py   receives them there
    leader_writes.py      commits them, and waits until they have reached their level

These decide what the client is told when that fails:

    tickets.py            the leader's response is lost
    repetitions.py        the write has failed, but an earlier attempt was applied
    large_results.py      the result of that attempt was too large to store
    refusals.py           the state machine refuses it

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
