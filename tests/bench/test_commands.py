"""Each benchmark command still runs against today's product, at a small size."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.bench.support.processes import find_program
from tests.support.cluster import namespaces
from tests.support.commands import ROOT
from tests.support.steady import STEADY

pytestmark = [pytest.mark.long, pytest.mark.skipif(find_program("wrk") is None, reason="wrk is not installed")]

# Module: its arguments, and a pattern that its output must contain.
COMMANDS = {
    "burst": ("--addresses 1 --seconds 0.2", r"usage \| 1 \| [1-9]"),
    "everyday": (
        "--rounds 1 --data-sets 20x100 --other {kv} --secured",
        r"command \| import \| [1-9](?s:.*)ms \| kvstore \d(?s:.*)HTTP \| delete( \| [\d.,]+){6} \|\n",
    ),
    "eviction": ("--keys 5000 --requests 1500 --exponents 1 --shares 0.1", r"\| [1-9]\d\.\d% \| [1-9]"),
    "failover": ("--rounds 1 --seconds 0.6 --events kill", r"leader is killed \| \d.* \| \d"),
    "fast_paths": (
        "http-reader local-reads tls-stream lean-steps thrifty --rounds 1 --seconds 0.2",
        r"full steps \| HTTP PUT.* \| [1-9]",
    ),
    "large_store": ("--megabytes 5 --disk-rate 0", r"missed 60% \| etcd(?s:.*)scheduled backup.* \| \d"),
    "latency": ("--rounds 1 --seconds 0.2", r"round trips 20 ms(?s:.*)gets per second, 64 clients \| [1-9]"),
    "levels": ("--rounds 1 --requests 3 --seconds 0.2", r"get at `all` \| 1 \| 0 \| \d(?s:.*)20 ms apart.* \| [1-9]"),
    "limping": ("--rounds 1 --seconds 1 --faults sync-300 delay loss-20", r"of 100 ms \| \d+ \| \d+ \| [\d,]{3}"),
    "pipelines": ("--rounds 1 --commands 2560", r"`XADD` \| [1-9]"),
    "production": (
        "http-get follower-put lock list watch python-put --rounds 1 --seconds 0.3",
        r"1,111 keys \| 1 gRPC \| [1-9](?s:.*)50 watches \| 1 gRPC \| [1-9]",
    ),
    "scripts": ("--rounds 1 --calls 64", r"queue.* \| 32 \| [1-9]"),
    "size": ("--data-sets 100x100000,requests --systems kvstore", r"B: kvstore \| [1-9](?s:.*)\| kvstore \| \d"),
    "sustained": ("--out {out} --minutes 0.02", r"\n\| \d+ \| [1-9]"),
    "tls": ("--rounds 1 --seconds 0.3", r"HTTP GET, 64 clients \| [\d.]*[1-9]"),
    "workers": ("--rounds 1 --seconds 1", r"PUT \| one node, one worker \| [1-9]"),
}
PROGRAMS = {
    "everyday": ("etcd", "etcdctl"),
    "eviction": ("redis-server",),
    "failover": ("etcd", "strace"),
    "large_store": ("etcd", "etcdctl"),
    "latency": ("go", "etcd", "strace"),
    "limping": ("etcd", "nft", "strace"),
    "pipelines": ("redis-server", "redis-benchmark"),
    "production": ("go", "etcd"),
    "scripts": ("redis-server", "redis-benchmark"),
}


@pytest.mark.parametrize("name", COMMANDS)
def test_benchmark_prints_its_results(name, tmp_path):
    for program in PROGRAMS.get(name, ()):
        if find_program(program) is None:
            pytest.skip(f"{program} is not installed")
    if name == "limping" and (reason := namespaces.skip_reason()):
        pytest.skip(reason)

    arguments, pattern = COMMANDS[name]
    paths = {"out": tmp_path, "kv": Path(sys.executable).with_name("kv")}
    command = [sys.executable, "-m", f"tests.bench.{name}", *(word.format(**paths) for word in arguments.split())]
    # A benchmark stops at any failed request, and with the default timeouts a stall of one second fails writes.
    output = subprocess.check_output(command, cwd=ROOT, env=os.environ | STEADY, text=True, timeout=300)
    assert re.search(pattern, output), output
