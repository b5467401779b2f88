"""Redis' own test suite, in its external mode, against a real node.

KV_TEST_REDIS_SOURCE names a source tree of Redis 7.0. The suite is copied from there and run with `tclsh`.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from kvcluster.lifecycle import bring_up
from kvcluster.topology import free_ports

REDIS_SOURCE = os.environ.get("KV_TEST_REDIS_SOURCE")
pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not REDIS_SOURCE or not shutil.which("tclsh"), reason="needs tclsh and KV_TEST_REDIS_SOURCE"),
]

SUITE_UNITS = ["type/list", "type/hash", "type/set", "type/zset", "multi", "pubsub", "scripting"]

# Between tests the suite tunes encodings, resets statistics and measures memory. Those commands are skipped.
SKIP_TUNING_SCRIPT = """
rename ::redis::__dispatch__ ::redis::__send__
proc ::redis::__dispatch__ {id method args} {
    switch -glob -- [string tolower "$method [lindex $args 0]"] {
        "config get" { return [list [lindex $args 1] 0] }
        "config *" - "function flush" { return OK }
        "memory usage" { return 1 }
    }
    ::redis::__send__ $id $method {*}$args
}
"""

# A client blocks, and is served, some time after the command that causes it; these tests of lists expect it at once.
# Only its reply shows that it was served: it stops counting as blocked before its move is committed.
# (test, start of a line in it, the wait to insert after that line)
EXTRA_WAITS = [
    ("Linked LMOVEs", "r rpush", "$rd2 read"),
    ("Circular BRPOPLPUSH", "r rpush", "$rd2 read"),
    ("PUSH resulting from BRPOPLPUSH affect WATCH", "r lpush", "$blocked_client read"),
    ("BRPOPLPUSH with multiple blocked clients", "$rd1 brpoplpush", "wait_for_blocked_clients_count 1 3000"),
    ("BRPOPLPUSH with multiple blocked clients", "$rd2 brpoplpush", "wait_for_blocked_clients_count 2 3000"),
]

# Reason -> patterns of the names of the tests that are skipped for it.
SKIPPED_TESTS = {
    "the command is not supported": [
        "ZUNION|ZINTER|ZDIFF|ZRANGESTORE|zunionInterDiff|SORT|SWAPDB|HINCRBYFLOAT.*replic",
        "client unblock|CLIENT REPLY|ziplist of various|MULTI with (SAVE|SHUTDOWN|config)",
        "EVAL_RO|CLUSTER RESET|Script ACL check|not enough good replicas|reject script do not",
    ],
    "a script is stopped by its bound, and never makes the server busy": ["script timeout", "Timedout|timedout"],
    "keyspace notifications are always on, and only for strings": ["Keyspace notifications"],
    "it needs a round trip below a millisecond": ["with 0.001 timeout"],
    "it makes thousands of writes, one after the other": [
        "fuzzing",
        "Stress test the hash",
        "skiplist order consistency",
        "EVAL does not leak",
    ],
    "the error has another text": [
        "SINTERCARD with illegal",
        "count overflow",
        "ZRANGE invalid syntax",
        "return recursive object",
        "Binary code loading",
    ],
    "in a script, a blocking pop returns at once, as in MULTI, and XREAD is refused": ["Scripts can't run (b|XREAD)"],
    "Lua lacks the rarer functions of cjson and cmsgpack": ["JSON smoke|unpack smoke"],
    "INFO has no such field": ["SCRIPTING FLUSH ASYNC", "error_reply API"],
    "each script gets copies of the globals, which it may change": ["Try trick"],
    "it needs maxmemory": ["Consistent eval error reporting"],
    "it reads what a skipped test has stored": ["ZRANGE BYSCORE REV LIMIT", "ZRANGE BYLEX"],
}


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    env = {"KV_REDIS_FLUSH_ALL": "true"}  # the suite begins each unit with FLUSHALL
    cluster = bring_up(tmp_path_factory.mktemp("suite") / "cluster", nodes=1, timeout_s=120, env=env, redis=True)
    yield cluster.topology.node("n1").redis.split(":")
    cluster.kill("n1")


def copy_suite(tests: Path) -> None:
    shutil.copytree(Path(REDIS_SOURCE) / "tests", tests)
    with (tests / "support" / "redis.tcl").open("a") as client:
        client.write(SKIP_TUNING_SCRIPT)
    with (tests / "support" / "util.tcl").open("a") as util:  # suites that run at once would choose the same port
        util.write(f"\nproc find_available_port args {{ return {free_ports(1)[0]} }}\n")

    scripting = tests / "unit" / "scripting.tcl"  # runs its tests with FCALL, and again with EVAL
    scripting.write_text(scripting.read_text().replace("foreach is_eval {0 1}", "foreach is_eval {1}"))

    lists = tests / "unit" / "type" / "list.tcl"
    text = lists.read_text()
    for name, line, wait in EXTRA_WAITS:
        test_start = text.index(f'test "{name}"')
        line_end = text.index("\n", text.index(line, test_start))
        text = f"{text[:line_end]}\n{wait}{text[line_end:]}"
    lists.write_text(text)


@pytest.mark.parametrize("unit", SUITE_UNITS)
def test_unit_of_redis_own_test_suite_passes(unit, address, tmp_path):
    copy_suite(tmp_path / "tests")
    skips = [
        word for patterns in SKIPPED_TESTS.values() for pattern in patterns for word in ("--skiptest", f"/{pattern}")
    ]
    command = [
        *("tclsh", "tests/test_helper.tcl", "--host", address[0], "--port", address[1], "--single", f"unit/{unit}"),
        *("--singledb", "--ignore-encoding", "--ignore-digest", "--durable", "--clients", "1", "--timeout", "60"),
        *("--tags", "-needs:debug -needs:repl -needs:config-maxmemory -slow", *skips),
    ]
    environment = {"PATH": os.environ["PATH"], "TERM": "dumb"}

    output = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=900).stdout
    (tmp_path / "output").write_text(output)

    passed, skipped = (len(re.findall(rf"^\[(?:{mark})\]", output, re.MULTILINE)) for mark in ("ok", "skip|ignore"))
    print(f"{unit}: {passed} passed, {skipped} skipped")
    assert "All tests passed without errors" in output, output.partition("!!! WARNING")[2] or output[-2_000:]
    assert passed
