"""The clocks of a node. A wall clock can be wrong or jump, so each use of time has a clock with its own guarantee.

    log_clock.py      log time, which stamps entries, and in which sessions, idempotency keys and events age
    expiry_clock.py   the clock on which keys expire; it never runs faster than real time
    monitor.py        compares the voters' wall clocks, and tells the two clocks above when the leadership changes
    wall_offset.py    logs the wall time that a majority confirms, by which a downtime is measured
    expiry_barrier.py makes clients wait until the keys that expired during an outage are deleted
    resume.py         restores the hybrid clock, which stamps writes at level ONE, after a restart

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
