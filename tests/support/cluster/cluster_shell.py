"""Runs `kv cluster` on the directory of one local cluster, and follows its advice."""

import json
import shlex

from kvcluster.supervisor import Cluster
from kvstore.client import Client
from tests.support.cli.command_tree import kv
from tests.support.steady import PATIENCE_S


class Shell:
    """Runs `kv cluster` in this process, on the directory of one cluster."""

    def __init__(self, cluster, capsys):
        self.directory = cluster.topology.directory
        self.stderr = ""
        self._capsys = capsys

    @property
    def cluster(self):
        return Cluster.open(self.directory)

    def run(self, line, code=0):
        """Run `kv cluster LINE`, and return its JSON."""
        return self._run(["cluster", *line.split(), "--dir", str(self.directory)], code)

    def _run(self, words, code):
        actual, stdout = kv(*words, "-o", "json")
        self.stderr = self._capsys.readouterr().err
        assert actual == code, self.stderr
        return json.loads(stdout) if stdout else None

    def follow_advice(self):
        for command in json.loads(self.stderr.splitlines()[-1])["advice"]:
            if not command.startswith("eval"):  # `client` reads the endpoints anew
                self._run(shlex.split(command)[1:], 0)

    def column(self, field):
        return {node["name"]: node[field] for node in self.run("status")["nodes"]}

    def client(self):
        endpoints = self.run("env")["KV_ENDPOINTS"]
        return Client.from_env(endpoints=endpoints, tls=self.cluster.tls, timeout_s=PATIENCE_S, discover=False)

    def voters(self):
        """How many nodes acknowledge a write at level ALL."""
        with self.client() as client:
            return client.put("probe", "x", level="all").acked
