"""A cluster with passwords and short lifetimes, and the processes of the applications that use it."""

import queue
import subprocess
import threading
import time
from contextlib import ExitStack

from kvcluster.faults import heal, partition
from kvstore import limits
from kvstore.client import Client
from tests.support.commands import environment, kv
from tests.support.programs.job_libraries import Fault
from tests.support.steady import PATIENCE_S

# The shortest lifetimes that the settings allow.
TOKEN_S = limits.TOKEN_S_MIN
SESSION_S = 60

OUTAGE_S = 20
LOCK_TTL_S = 120
"""A holder gives its lock up if it cannot renew it for so long."""

ROOT_PASSWORD = "a-password-for-the-test"


class Deployment(ExitStack):
    """Three nodes that serve every protocol. Leaving the context stops the applications.

    `nodes` begins with the leader, which `fail_over` kills. A library that takes only one address gets `survivor`.
    Partitions need `proxy`, and are recorded in `faults`.
    """

    def __init__(self, start_cluster, folder, *, proxy=False):
        super().__init__()
        self.folder = folder
        self.cluster = start_cluster(3, redis=True, etcd=True, proxy=proxy, env={"KV_TOKEN_SECONDS": str(TOKEN_S)})
        leader = self.cluster.wait_leader()
        self.nodes = sorted(self.cluster.topology.nodes, key=lambda node: node.name != leader)
        self.survivor = self.nodes[-1]
        self.kv("settings", "set", "session_window_ms", str(1000 * SESSION_S))
        self.faults = []

    def kv(self, *arguments):
        """Run `kv` as root."""
        login = {"KV_USER": "root", "KV_PASSWORD": ROOT_PASSWORD, "KV_NEW_PASSWORD": ROOT_PASSWORD}
        done = kv(*arguments, env=self.cluster.environment | login)
        assert done.returncode == 0, done.stderr

    def admit(self, user, *options):
        """Create a user with these options of `kv user admit`, and return its password."""
        out = self.folder / f"{user}-credentials"
        self.kv("user", "admit", user, *options, "--out", str(out))
        return (out / "password").read_text().strip()

    def client(self, user, password):
        """The store's own client."""
        return self.enter_context(Client(self.cluster.endpoints, user=user, password=password))

    def spawn(self, *command, **variables):
        """Start a program with these additional environment variables."""
        program = Program(command, environment() | variables)
        self.callback(program.kill)
        return program

    def cut_off_survivor(self):
        """Separate `survivor` from the other members for OUTAGE_S. Its clients still reach it."""
        others = ",".join(node.name for node in self.nodes if node is not self.survivor)
        self._partition(f"{self.survivor.name}|{others}")

    def lose_quorum(self):
        """Separate all members for OUTAGE_S."""
        self._partition("|".join(node.name for node in self.nodes))

    def _partition(self, sides):
        topology = self.cluster.topology
        start = time.monotonic()
        partition(topology, sides)
        time.sleep(OUTAGE_S)
        heal(topology)
        self.cluster.wait_ready(topology.names, PATIENCE_S)
        self.faults.append(Fault(sides, start, time.monotonic()))

    def fail_over(self):
        """Kill the leader, and wait until writes succeed again."""
        self.cluster.kill(self.nodes[0].name)
        self.kv("put", "failed-over", "yes", "--timeout", str(PATIENCE_S))


class Program:
    """A process whose output is read line by line. Its standard error is the test's."""

    def __init__(self, command, variables):
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, env=variables, stdin=pipe, stdout=pipe, text=True)
        self._lines = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        for line in self.process.stdout:
            self._lines.put(line.strip())
        self._lines.put(None)

    def read_line(self):
        assert self.process.poll() is None, "the program has exited"
        line = self._lines.get(timeout=PATIENCE_S)
        assert line is not None, "the program has exited"
        return line

    def run_round(self, number):
        """For a program that reads the number of each round, and then prints "ok" or its error in one line."""
        print(number, file=self.process.stdin, flush=True)
        reply = self.read_line()
        assert reply == "ok", reply

    def kill(self):
        self.process.kill()
        self._reader.join()
        self.process.communicate()
