import os

import ledger
from huey import RedisHuey

from kvstore.huey import ReliableHuey

if "JOBS_PLAIN_HUEY" in os.environ:
    huey = RedisHuey("jobs", url=ledger.URL)
else:
    huey = ReliableHuey("jobs", url=ledger.URL, visibility_timeout=float(os.environ.get("JOBS_TIMEOUT", "20")))
work = huey.task()(ledger.work)

if __name__ == "__main__":
    ledger.main(work, lambda n: work.schedule((n,), delay=1)(blocking=True, timeout=120))
