"""`python limits_app.py URL` prints what each strategy of the library `limits` decides."""

import json
import sys
import time

from limits import parse, storage, strategies

backend = storage.storage_from_string(sys.argv[1])
limit = parse("3 per day")
results = {"check": backend.check()}
for name, strategy in strategies.STRATEGIES.items():
    limiter = strategy(backend)
    hits = [limiter.hit(limit, name, cost=cost) for cost in (1, 2, 1)]
    reset_time, remaining = limiter.get_window_stats(limit, name)
    other = limiter.test(limit, name, "other")
    limiter.clear(limit, name)
    results[name] = [hits, remaining, reset_time > time.time(), other, limiter.hit(limit, name)]
results["reset"] = backend.reset()
print(json.dumps(results))
