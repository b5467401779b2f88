"""What a large store costs in memory, disk writes and restarts: one node of kvstore, compared with Redis and etcd.

    python -m tests.bench.size [--data-sets 200000x100,2000000x100] [--systems kvstore,Redis] [--out DIR]

A data set is KEYS x BYTES of random values, written in key order and in batches. Each server is loaded, restarted after
SIGTERM, overwritten, and restarted after SIGKILL. kvstore is killed when its log is longest. A restart lasts until the
last write can be read. The data set `requests` measures requests whose cost must not depend on the size of a table.

With `--out`, results are kept in DIR/size.json, and a later run measures only what is missing. The exit code is 1 if a
measurement failed.
"""

import argparse
import json
import math
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from itertools import count, product
from pathlib import Path
from typing import Final

import grpc
import redis

from kvstore.errors import KvError
from tests.bench.support import markdown
from tests.bench.support.processes import NotAvailable, cpu_s, peak_mib, rss_mib
from tests.bench.support.single_servers import Etcd, Kvstore, Redis, RedisProtocolServer, Server

REQUESTS: Final = "requests"
DATA_SETS: Final = f"200000x100,1000000x100,2000000x100,16106x100000,{REQUESTS}"
BATCH_KEYS_MAX: Final = 1_000
BATCH_BYTES_MAX: Final = 1_000_000
OVERWRITTEN_BYTES_MIN: Final = 100 << 20  # so that even a small store takes several snapshots
TIMED_REQUESTS: Final = 200

Results = dict[str, float]
"""By the title of their column."""


class Writer:
    """Writes new random values to the keys of a data set in turn. `last` is the last key and value."""

    def __init__(self, server: Server, keys: int, value_bytes: int) -> None:
        self._server = server
        self._keys = keys
        self._value_bytes = value_bytes
        self.batch_keys = max(1, min(keys, BATCH_KEYS_MAX, BATCH_BYTES_MAX // value_bytes))
        self._numbers = count()
        self.last = (b"", b"")

    def write(self, keys: int) -> int:
        """Writes the next `keys` keys, and returns their size with that of the values."""
        size = self._value_bytes
        for first in range(0, keys, self.batch_keys):
            data = os.urandom(size * min(self.batch_keys, keys - first))
            batch = {
                b"user:%07d" % (next(self._numbers) % self._keys): data[start : start + size]
                for start in range(0, len(data), size)
            }
            self._server.put(batch)
            self.last = batch.popitem()
        return keys * sum(map(len, self.last))


def measure_data(server: Server, keys: int, value_bytes: int) -> Results:
    """Loads, restarts and overwrites a data set on an empty server."""
    writer = Writer(server, keys, value_bytes)

    def restart() -> None:
        if server.start_and_read(writer.last[0]) != writer.last[1]:
            raise NotAvailable("the last write is lost")

    writer.write(keys)
    server.wait_until_idle()
    results = {"memory, MiB": rss_mib(server.pids[0])}
    results["stop, s"] = _elapsed_s(server.stop)
    results["restart, s"] = _elapsed_s(restart)
    results["restart, CPU s"] = cpu_s(server.pids[0])

    before_bytes = server.written_bytes()
    overwritten_bytes = writer.write(max(keys, OVERWRITTEN_BYTES_MIN // value_bytes))
    server.wait_until_idle()
    results["bytes written per byte overwritten"] = (server.written_bytes() - before_bytes) / overwritten_bytes
    results["peak memory meanwhile, MiB"] = peak_mib(server.pids[0])

    while not server.has_longest_log():
        writer.write(2 * writer.batch_keys)
    server.kill(0)
    results["after SIGKILL, s"] = _elapsed_s(restart)
    results["after SIGKILL, CPU s"] = cpu_s(server.pids[0])

    if isinstance(server, RedisProtocolServer):
        try:
            results["`KEYS *x*`, s"] = _elapsed_s(partial(server.client.keys, "*x*"))
        except redis.ResponseError as error:
            print(f"KEYS failed: {error}", file=sys.stderr)
            results["`KEYS *x*`, s"] = math.inf
    return results


def measure_requests(server: Server) -> Results:
    """The server's CPU time for requests on a small table and on a large one."""
    results = {}
    names = map("user{}".format, count())
    for users, more in ((0, 0), (2_000, 2_000 - TIMED_REQUESTS)):
        for _ in range(more):
            server.add_user(next(names))
        results[f"one more user after {users:,}, ms"] = _cpu_ms(server, lambda: server.add_user(next(names)))

    if isinstance(server, RedisProtocolServer):
        client = server.client
        client.xgroup_create("jobs", "group", "0", mkstream=True)
        for pending in (1_000, 50_000):
            while client.xlen("jobs") < pending:
                transaction = client.pipeline()
                for number in range(1_000):
                    transaction.xadd("jobs", {"id": number})
                first_id = transaction.execute()[0]
                client.xreadgroup("group", "worker", {"jobs": ">"}, count=1_000)
            reread = partial(client.xreadgroup, "group", "worker", {"jobs": first_id}, count=10)
            results[f"rereading ten of {pending:,} pending events, ms"] = _cpu_ms(server, reread)
    return results


def _elapsed_s(work: Callable[[], object]) -> float:
    began_s = time.monotonic()
    work()
    return time.monotonic() - began_s


def _cpu_ms(server: Server, request: Callable[[], object]) -> float:
    before_s = cpu_s(server.pids[0])
    for _ in range(TIMED_REQUESTS):
        request()
    return 1_000 * (cpu_s(server.pids[0]) - before_s) / TIMED_REQUESTS


def measure(server: Server, data_set: str) -> Results:
    """Starts `server`, measures one data set and stops it."""
    try:
        server.start_and_read(b"absent")
        if isinstance(server, Kvstore):
            server.client.rpush("list", "first")  # releases up to 0.11 accept large batches only after this
        if data_set == REQUESTS:
            return measure_requests(server)
        return measure_data(server, *map(int, data_set.split("x")))
    finally:
        server.stop()


def _row_title(data_set: str, system: str) -> str:
    return system if data_set == REQUESTS else "{:,} x {:,} B: {}".format(*map(int, data_set.split("x")), system)


def _table(title: str, rows: dict[str, Results]) -> str:
    columns = list(dict.fromkeys(column for results in rows.values() for column in results))

    def cell(results: Results, column: str) -> str:
        digits = 0 if column.endswith("MiB") else 2 if column.endswith("ms") else 1
        return f"{results[column]:,.{digits}f}" if column in results else ""

    lines = [[name, *(cell(results, column) for column in columns)] for name, results in rows.items()]
    return markdown.table([title, *columns], lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data-sets", default=DATA_SETS)
    parser.add_argument("--systems", default="kvstore,Redis,etcd")
    parser.add_argument("--kv", default=str(Path(sys.executable).with_name("kv")), help="the `kv` of another release")
    parser.add_argument("--out", type=Path, help="directory for the results")
    parser.add_argument("--data", type=Path, help="directory for the servers' data; it must be on a real disk")
    markdown.add_page_option(parser)
    options = parser.parse_args()
    systems = {"kvstore": partial(Kvstore, program=options.kv), "Redis": Redis, "etcd": Etcd}
    if unknown := set(options.systems.split(",")) - systems.keys():
        parser.error(f"no such system: {', '.join(unknown)}; choose from {', '.join(systems)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    path = options.out and options.out / "size.json"
    known: dict[str, Results] = json.loads(path.read_text()) if path and path.exists() else {}
    tables: dict[str, dict[str, Results]] = {}
    failed = False
    for data_set, system in product(options.data_sets.split(","), options.systems.split(",")):
        if (title := _row_title(data_set, system)) not in known:
            try:
                with tempfile.TemporaryDirectory(prefix="kv-size-", dir=options.data) as directory:
                    known[title] = measure(systems[system](Path(directory)), data_set)
            except (NotAvailable, KvError, OSError, redis.RedisError, grpc.RpcError) as error:
                print(f"{title}: failed: {error}", file=sys.stderr)
                failed = True
                continue
            print(f"{title}: {json.dumps(known[title])}", file=sys.stderr)
            if path:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(json.dumps(known))
        tables.setdefault("CPU time" if data_set == REQUESTS else "keys x value", {})[title] = known[title]

    markdown.publish("\n\n".join(_table(*each) for each in tables.items()), options.page, "size")
    return int(failed or any(math.inf in row.values() for rows in tables.values() for row in rows.values()))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
