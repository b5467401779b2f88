"""Heavy but legal operations over HTTP, Redis and etcd, used by the nemesis `overload` and by `tests.bench.stalls`.

async with operation.load(target, operation.size) as run:  # writes the data, opens the watchers
    await run()  # the heavy part; checks the replies

May import the rest of the harness and the packages below it, but not `kvcli`.
"""

from typing import Final

from kvjepsen.overload import etcd, http, queues, redis
from kvjepsen.overload.operation import Operation, Target, WrongReply

__all__ = ["OPERATIONS", "Operation", "Target", "WrongReply"]

OPERATIONS: Final[dict[str, Operation]] = {
    operation.name: operation
    for operation in (*http.OPERATIONS, *redis.OPERATIONS, *queues.OPERATIONS, *etcd.OPERATIONS)
}
