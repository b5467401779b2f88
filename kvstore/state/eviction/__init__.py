"""Eviction from Redis databases at their bounds.

policies.py            the rules: which keys are spared, and which are evicted after an entry
cache.py               the keys of one database, in the order of their use
pins.py                which keys may be locks
protected_prefixes.py  the prefixes that an operator has protected

May import the rest of `state`, and the layers below it.
"""
