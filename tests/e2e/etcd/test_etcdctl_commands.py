"""Every etcdctl command gives the same output against this store as against etcd.

In a command, LEASE stands for the last lease that was granted, FILE for a temporary file, and the text after `<` is its
standard input. Ids, terms, times and addresses are masked before the comparison.
"""

import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from tests.support.programs.etcd import PROGRAM, Etcd

pytestmark = pytest.mark.long

COMMANDS_WITH_SAME_OUTPUT = r"""
put foo bar
put foo bar1 --prev-kv
put foo1 bar1 --ignore-value
put foo --ignore-value
put -- -dash value
put fool < a value
put x 1 --lease=123
get foo
get foo -w json
get foo -w fields
get --from-key "" --keys-only
get foo --prefix
get foo foo9
get foo --prefix --print-value-only
get foo --prefix --limit 1 -w json
get foo --prefix --order DESCEND --sort-by VERSION
get foo --prefix --count-only -w fields
get foo --rev 2
get foo --rev 99
get foo --consistency s
get nothing
get --hex foo
del nothing
del foo1 --prev-kv
del foo --prefix --prev-kv
del --from-key zz
txn < value("a") = "1"\n\nput a 2\n\nput a 1\nget a\n\n
txn < value("a") = "1"\n\nput a 2\n\nput a 1\nget a\n\n
txn < mod("a") > "0"\nversion("a") = "2"\ncreate("a") > "1"\n\ndel a\n\nget a\n\n
txn -w json < \nput b 1\n\n\n
lease grant 100
lease grant 99999999999
put k v --lease=LEASE
lease list
lease timetolive LEASE --keys
lease keep-alive --once LEASE
lease revoke LEASE
lease revoke LEASE
lease timetolive LEASE
lease keep-alive --once LEASE
get k
compaction 4
compaction 4
compaction 999
compaction 5 --physical
get foo --rev 3
watch foo --rev 3
endpoint health
alarm list
alarm disarm
defrag
move-leader 1234
member remove 1234
member promote 1234
member update 1234 --peer-urls=http://127.0.0.1:1
lock job echo mine
snapshot save FILE
auth enable
auth disable
role add reader
role add reader
role add ""
role list
role get reader
role grant-permission reader read foo
role grant-permission reader readwrite foo foo9
role grant-permission reader write --prefix /a/
role grant-permission reader read --from-key z
role grant-permission nobody read foo
role get reader
role revoke-permission reader foo
role revoke-permission reader foo
role revoke-permission reader /a/ --prefix
role get reader
role get nobody
user add alice:secretsecret
user add alice:secretsecret
user add bob --no-password
user add carol --interactive=false < geheimgeheim
user list
user get alice
user grant-role alice reader
user grant-role alice nobody
user grant-role nobody reader
user get alice --detail
user get nobody
user revoke-role alice reader
user revoke-role alice reader
user passwd alice --interactive=false < geheimergeheimer
user delete bob
user delete bob
user grant-role alice reader
user add root:rootrootroot
user grant-role root root
auth enable
get foo
get foo --user root:rootrootroot
get foo --user root:wrongwrongwrong
put foo 1 --user alice:geheimergeheimer
get foo --user alice:geheimergeheimer
put bar 1 --user alice:geheimergeheimer
get "" --prefix --user alice:geheimergeheimer
user list --user alice:geheimergeheimer
user list --user root:rootrootroot
user get root --user root:rootrootroot
role delete reader --user root:rootrootroot
get foo --user alice:geheimergeheimer
auth disable --user root:rootrootroot
get foo
user delete alice
role delete reader
""".strip().splitlines()

COMMANDS_WITH_OTHER_OUTPUT = {
    "member list": r"ID, started, n1, http://ADDRESS, http://ADDRESS, false",
    "member add n2 --peer-urls=http://127.0.0.1:1": r"Error: .* = Unimplemented desc = .*kv member add.*",
    "endpoint status": r"ADDRESS, ID, 3\.5\.\d+, [\d.]+ [kM]?B, true, false, .*",
    "endpoint hashkv": r"ADDRESS, \d+",
    "put long " + "v" * 100 + " --lease=LEASE": r"Error: etcdserver: requested lease not found",
    "user add dora:short": r"Error: .* a password must have 8 to 256 bytes",
}
"""Commands whose output differs from etcd's, each with a pattern for the expected output."""


class Etcdctl:
    """Runs etcdctl against one of the two servers."""

    def __init__(self, program: Path, endpoint: str, directory: Path) -> None:
        self._command = [str(program), "--endpoints", endpoint, "--command-timeout=5s"]
        self._file = str(directory / endpoint.rpartition(":")[2])
        self._lease = "7a" * 8

    def __call__(self, line: str) -> str:
        """Run a command line, and return its masked output."""
        command, _, stdin = line.partition(" < ")
        words = [word.replace("LEASE", self._lease).replace("FILE", self._file) for word in shlex.split(command)]
        is_watch = words[0] == "watch"
        done = subprocess.run(
            [*self._command, *words],
            input=stdin.replace(r"\n", "\n"),
            env={"ETCDCTL_API": "3", "PATH": "/usr/bin:/bin"},
            capture_output=True,
            text=True,
            timeout=30,
            check=False,
        )

        output = done.stdout + re.sub(r'^\{"level".*\n', "", done.stderr, flags=re.M)
        output = output.replace(self._file, "FILE")
        if match := re.search(r"lease ([0-9a-f]{16}) granted", output):
            self._lease = match[1]
        output = output.replace(self._lease, "LEASE")
        output = re.sub(r'((?:cluster_id|member_id|raft_term|ClusterID|MemberID|RaftTerm)" ?: ?)\d+', r"\1N", output)
        output = re.sub(r"took = [\d.]+[µm]?s", "took = DURATION", output)
        output = re.sub(r"remaining\(\d+s\)", "remaining", output)
        output = re.sub(r"127\.0\.0\.1:\d+", "ADDRESS", output)
        output = re.sub(r"\b[0-9a-f]{15,16}\b", "ID", output)
        return f"{output.strip()}\nexit code {done.returncode}" if done.returncode or is_watch else output.strip()


def test_every_etcdctl_command_matches_etcd(kv_cluster: ClusterFactory, tmp_path: Path) -> None:
    program = shutil.which("etcdctl")
    if program is None or PROGRAM is None:
        pytest.skip("etcdctl is not here: cluster/install-extras.sh")
    (node,) = kv_cluster(1, etcd=True).topology.nodes

    differences = []
    with Etcd(tmp_path) as etcd:
        on_kvstore = Etcdctl(Path(program), str(node.etcd), tmp_path)
        on_etcd = Etcdctl(Path(program), etcd.address, tmp_path)
        for line in COMMANDS_WITH_SAME_OUTPUT:
            output = on_kvstore(line)
            expected = on_etcd(line)
            if output != expected:
                differences.append(f"{line}\n--- kvstore\n{output}\n--- etcd\n{expected}")

        for line, expected in COMMANDS_WITH_OTHER_OUTPUT.items():
            output = on_kvstore(line)
            if not re.fullmatch(expected, output.partition("\nexit code")[0], flags=re.S):
                differences.append(f"{line}\n--- kvstore\n{output}")

    assert not differences, "\n\n".join(differences)
