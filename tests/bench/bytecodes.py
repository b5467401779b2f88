"""Counts the bytecodes that one request costs a simulated cluster of three nodes, and names the functions that grew.

Unlike timings, the counts repeat on a busy machine. They cover the package kvstore on the nodes' event loops: no
library, no C code, no thread, and no TLS between members. "production" has the settings of `kv cluster init` (TLS,
auth, the audit log) and a user who is restricted to a prefix.

A test compares the counts with tests/golden/bytecodes.csv. `--write` replaces that file. A commit that raises a figure
must give the reason.
"""

import argparse
import csv
import gc
import itertools
import json
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from types import CodeType
from typing import NamedTuple
from urllib.parse import quote

from hiredis import pack_command

import kvstore
from kvstore.testing.cluster import silence_logs
from tests.bench.support import markdown
from tests.bench.support.counted_cluster import PREFIX, CountedCluster

GOLDEN = Path(__file__).parents[1] / "golden" / "bytecodes.csv"
GOLDEN_PYTHON = (3, 14)
"""Each version of Python has its own bytecodes."""
TOLERANCE = 0.03
TOTAL = "total"
PACKAGE = f"{Path(kvstore.__file__).parent}/"
VALUE = b"v" * 100
SUCCESS = {"http": b"HTTP/1.1 20", "redis": b"+OK"}
WARM_UP_ROUNDS = 2

Costs = dict[str, Counter[str]]
"""For each load, the bytecodes per request by function, and their TOTAL."""


def _http(line: str, token: str, *headers: str) -> bytes:
    authorization = [f"Authorization: Bearer {token}"] if token else []
    return "\r\n".join([f"{line} HTTP/1.1", "Host: localhost", *authorization, *headers, "", ""]).encode()


def _put(key: str, token: str, query: str = "") -> bytes:
    return _http(f"PUT /v1/kv/{key}{query}", token, f"Content-Length: {len(VALUE)}") + VALUE


def _get(key: str, token: str, query: str = "") -> bytes:
    return _http(f"GET /v1/kv/{key}{query}", token)


def _client_get(key: str, token: str) -> bytes:
    """A GET with the query and the headers of the Python client."""
    line = f"GET /v1/kv/{quote(key, safe='')}?level=quorum&timeout_ms=900"
    return _http(line, token, "Accept: application/json", "KV-Stamp: 1.0.n1.0")


def _client_put(key: str, token: str, session: str) -> bytes:
    """A PUT with the query and the headers of the Python client."""
    line = f"PUT /v1/kv/{quote(key, safe='')}?level=quorum&timeout_ms=1800"
    headers = ("Accept: application/json", "KV-Stamp: 1.0.n1.0", f"KV-Session: {session}")
    return _http(line, token, *headers, f"Content-Length: {len(VALUE)}") + VALUE


def _set(key: str, _: str) -> bytes:
    return pack_command(("SET", key, VALUE))


def _set_ex(key: str, _: str) -> bytes:
    return pack_command(("SET", f"{key}-expires", VALUE, "EX", 600))


class Load(NamedTuple):
    """In each round, every client sends `pipelined` requests. `request` makes one from a key and a token.

    With `in_session`, it also gets the value of the header KV-Session.
    """

    protocol: str
    request: Callable[..., bytes]
    clients: int = 1
    pipelined: int = 1
    at_follower: bool = False
    in_session: bool = False


# The reads find the keys of the writes before them.
LOADS = {
    "put-1": Load("http", _put),
    "put-16": Load("http", _put, clients=16),
    "get-16": Load("http", _get, clients=16),
    "client-get-16": Load("http", _client_get, clients=16),
    "set-16": Load("redis", _set, clients=16),
    "set-1x16": Load("redis", _set, pipelined=16),
    "setex-1": Load("redis", _set_ex),
    "setex-16": Load("redis", _set_ex, clients=16),
    "setex-1x16": Load("redis", _set_ex, pipelined=16),
    "client-put-1": Load("http", _client_put, in_session=True),
    "put-one-16": Load("http", partial(_put, query="?level=one"), clients=16),
    "put-all-16": Load("http", partial(_put, query="?level=all"), clients=16),
    "get-all-16": Load("http", partial(_get, query="?level=all"), clients=16),
    "follower-put-16": Load("http", _put, clients=16, at_follower=True),
    "follower-get-16": Load("http", _get, clients=16, at_follower=True),
}


@contextmanager
def counting() -> Iterator[Counter[CodeType]]:
    """Count the bytecodes that this thread executes in the product. The counter is filled when the block ends."""
    counts: Counter[CodeType] = Counter()
    tracers: dict[CodeType, _Tracer] = {}
    simulator = f"{PACKAGE}testing/"

    def on_call(frame, event, argument):
        code = frame.f_code
        if not code.co_filename.startswith(PACKAGE) or code.co_filename.startswith(simulator):
            return None
        frame.f_trace_opcodes = True
        frame.f_trace_lines = False
        return tracers.setdefault(code, _Tracer()).on_event

    gc.disable()  # finalizers would run at arbitrary points
    sys.settrace(on_call)
    try:
        yield counts
    finally:
        sys.settrace(None)
        gc.enable()
    counts.update({code: tracer.count for code, tracer in tracers.items()})


class _Tracer:
    count = 0

    def on_event(self, frame, event, argument):
        if event == "opcode":
            self.count += 1
        return self.on_event


def _open_session(cluster: CountedCluster) -> Iterator[str]:
    """The values of KV-Session for consecutive writes in a new session."""
    (connection,) = cluster.connect("http", count=1)
    cluster.exchange([connection], [[_http("POST /v1/sessions", cluster.token, "Content-Length: 0")]], SUCCESS["http"])
    session = json.loads(connection.received.partition(b"\r\n\r\n")[2])["session"]
    return (f"{session}/{sequence}/{sequence}" for sequence in itertools.count(1))


def _measure_load(cluster: CountedCluster, load: Load) -> Counter[str]:
    connections = cluster.connect(load.protocol, load.clients, at_follower=load.at_follower)
    success = SUCCESS[load.protocol]
    if load.protocol == "redis" and cluster.token:
        cluster.exchange(connections, [[pack_command(("AUTH", cluster.token))]] * load.clients, success)
    session_headers = _open_session(cluster) if load.in_session else None

    def request(number: int) -> bytes:
        session = [] if session_headers is None else [next(session_headers)]
        return load.request(f"{PREFIX.decode()}{number}", cluster.token, *session)

    def run(rounds: int) -> None:
        for _ in range(rounds):
            requests = [
                [request(client + number) for number in range(load.pipelined)] for client in range(load.clients)
            ]
            cluster.exchange(connections, requests, success)
        cluster.wait_for_followers()

    per_round = load.clients * load.pipelined
    rounds = 20 if per_round == 1 else 6
    run(WARM_UP_ROUNDS)
    with counting() as counts:
        run(rounds)

    by_name = Counter({TOTAL: counts.total()})
    for code, count in counts.items():
        by_name[f"{code.co_filename.removeprefix(PACKAGE)}:{code.co_qualname}"] += count
    per_request = Counter({name: round(count / (rounds * per_round)) for name, count in by_name.items()})
    return +per_request  # without the functions that round to zero


def measure() -> Costs:
    """Run every load with plain and with production settings."""
    costs = {}
    for settings in ("plain", "production"):
        with (
            tempfile.TemporaryDirectory() as directory,
            closing(CountedCluster(Path(directory), production=settings == "production")) as cluster,
        ):
            costs |= {f"{settings} {name}": _measure_load(cluster, load) for name, load in LOADS.items()}
    return costs


def write_costs(costs: Costs, path: Path) -> None:
    """Write a column for each load, and a row for each function."""
    functions = sorted(set().union(*costs.values()) - {TOTAL})
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow(["function", *costs])
        writer.writerows([name, *(cost[name] or "" for cost in costs.values())] for name in (TOTAL, *functions))


def read_costs(path: Path) -> Costs:
    (_, *loads), *rows = csv.reader(path.read_text(encoding="utf-8").splitlines())
    return {
        load: Counter({row[0]: int(row[column]) for row in rows if row[column]}) for column, load in enumerate(loads, 1)
    }


def deviations(costs: Costs, expected: Costs) -> list[str]:
    """Describe each load whose total is outside the tolerance, with the functions that changed most."""
    descriptions = []
    for load, cost in costs.items():
        before = expected.get(load, Counter())
        if abs(cost[TOTAL] - before[TOTAL]) > TOLERANCE * before[TOTAL]:
            changed = cost - before if cost[TOTAL] > before[TOTAL] else before - cost
            lines = [f"{cost[name] - before[name]:+8,} {name}" for name, _ in changed.most_common(10)]
            descriptions.append("\n".join([f"{load}: {before[TOTAL]:,} -> {cost[TOTAL]:,}", *lines]))
    return descriptions


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--file", type=Path, default=GOLDEN, help="the expected counts; by default the golden file")
    parser.add_argument("--write", action="store_true", help="write the counts into that file")
    parser.add_argument("--top", choices=LOADS, help="also list the most expensive functions of this load")
    options = parser.parse_args()
    if options.file == GOLDEN and sys.version_info[:2] != GOLDEN_PYTHON:
        parser.error("the golden file is for Python {}.{}; name another with --file".format(*GOLDEN_PYTHON))

    silence_logs()
    costs = measure()
    expected = read_costs(options.file) if options.file.exists() else {}

    rows = [(load, f"{cost[TOTAL]:,}", f"{expected.get(load, Counter())[TOTAL]:,}") for load, cost in costs.items()]
    print(markdown.table(("load", "bytecodes per request", "expected"), rows))
    for load, cost in costs.items():
        if load.endswith(f" {options.top}"):
            print(f"\n{load}", *(f"{count:8,} {name}" for name, count in cost.most_common(50)), sep="\n")

    if options.write:
        write_costs(costs, options.file)
        return 0
    if found := deviations(costs, expected):
        print("", *found, "If this is intended: python -m tests.bench.bytecodes --write", sep="\n\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
