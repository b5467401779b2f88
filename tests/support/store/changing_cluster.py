"""A simulated cluster with the steps by which an operator adds, removes, replaces and moves members."""

import random
from contextlib import closing, nullcontext
from unittest import mock

from kvstore.errors import KvError
from kvstore.model.primitives import Level
from kvstore.node.base.directory import bootstrap_of
from kvstore.node.recovery import new_cluster
from kvstore.raft.context import RaftSettings
from kvstore.testing import SimCluster, SimDisk
from kvstore.testing.cluster import DATA_DIR, PORT, silence_logs

NAMES = tuple(f"n{number}" for number in range(1, 8))
SETTLE_S_MAX = 8.0


class ChangingCluster(SimCluster):
    """`members` are the names that should vote, `hosts` maps each name to its present host, and `keys` have been
    acknowledged at quorum. Logs are compacted only by `compact_logs`.
    """

    def __init__(self, founders, **settings):
        silence_logs()
        settings = RaftSettings(snapshot_log_bytes=1 << 30, log_keep_bytes=0, **settings)
        super().__init__(NAMES[:founders], seed=founders, settings=settings, spares=NAMES[founders:])
        self.members = list(self.first_names)
        self.hosts = {name: name for name in NAMES}
        self.keys = []

    # -- queries

    def address(self, name):
        return f"{self.hosts[name]}:{PORT}"

    def member(self, name):
        return self.node(self.hosts[name])

    def running_members(self):
        return [name for name in self.members if self.hosts[name] in self.processes]

    def is_settled(self):
        """Whether all members vote, and those that run are ready and have the leader's configuration."""
        if self.leader() is None:
            return False

        configuration = self.node(self.leader()).engine.configuration
        nodes = map(self.member, self.running_members())
        return set(configuration.voters) == set(self.members) and all(
            node and node.ready() is None and node.engine.configuration == configuration for node in nodes
        )

    def wait_until(self, condition, problem):
        deadline_s = self.time.now + SETTLE_S_MAX
        while not condition():
            assert self.time.now < deadline_s, problem
            self.run_for(0.05)

    def settle(self):
        self.wait_until(self.is_settled, "there is no leader, or a member does not catch up")

    def assert_serves(self):
        """All members vote, and each running one reads the oldest and the newest keys at quorum."""
        self.settle()
        self.write()

        async def read_keys(node):
            for key in (self.keys[0], *self.keys[-2:]):
                response = await node.get(key, level=Level.QUORUM, timeout_s=2)
                assert response.record is not None, f"{node.name} lacks {key}"

        for name in self.running_members():
            self.run(self.call(self.hosts[name], read_keys))

    # -- requests

    def on_leader(self, request):
        deadline_s = self.time.now + SETTLE_S_MAX
        while True:
            self.wait_until(self.leader, "no leader is elected")
            try:
                return self.run(self.call(self.leader(), request))
            except KvError:
                if self.time.now > deadline_s:
                    raise
                self.run_for(0.25)

    def write(self, size=1):
        key = b"key%d" % len(self.keys)
        self.on_leader(lambda node: node.put(key, bytes(size), level=Level.QUORUM, timeout_s=2))
        self.keys.append(key)

    def compact_logs(self):
        for _ in range(8):  # more than a segment
            self.write(size=2000)
        for name in self.running_members():
            self.run(self.call(self.hosts[name], take_backup))
        self.write()

        assert self.node(self.leader()).raft_log.first_index > 1

    def make_leader(self, name):
        self.on_leader(lambda node: node.membership.transfer(name, timeout_s=2))
        self.settle()

    def add(self, name):
        self.on_leader(lambda node: node.membership.add(name, self.address(name), timeout_s=2))
        self.members.append(name)

    def remove(self, name):
        self.on_leader(lambda node: node.membership.remove(name, timeout_s=3, force=True))
        self.members.remove(name)

    # -- procedures

    def found(self):
        self.start_all()
        self.settle()
        self.write()

    def restore_founders(self, backup_path):
        """Give each founder a directory that is restored from another cluster's backup."""
        with closing(ChangingCluster(1)) as source:
            source.found()
            backup_path.write_bytes(source.on_leader(take_backup))

        self.keys = source.keys
        self.invariants.committed = source.invariants.committed

        with mock.patch.object(new_cluster, "lock_directory", nullcontext):  # it would lock a real directory
            for name in self.members:
                disk = self.disks[name]
                rng = random.Random(name)
                new_cluster.restore(disk, str(backup_path), DATA_DIR, bootstrap_of(self.config(name)), rng)

    def join(self, *names):
        for name in names:
            self.add(name)
        for name in names:
            self.start(self.hosts[name])

    def lose_disk(self, name):
        self.kill(self.hosts[name])
        self.wipe(self.hosts[name])
        self.wiped.add(name)

    def start_elsewhere(self, name, disk=None):
        """Start `name` on a new host; without `disk`, as a joining node."""
        if disk is None:
            self.wiped.add(name)
        self.hosts[name] += "b"
        self.start_on(self.hosts[name], name, disk or SimDisk())

    def replace(self, *names, elsewhere=False, as_founders=False):
        """With `as_founders`, the new nodes start with the settings of founders, and not with `join`."""
        for name in names:
            self.lose_disk(name)
        for name in names:
            self.remove(name)

        if as_founders:
            self.wiped -= set(names)
        if elsewhere:
            for name in names:
                self.start_elsewhere(name)

        self.join(*names)

    def move(self, name):
        host = self.hosts[name]
        self.run(self.stop(host))
        self.lost_disks.append(self.monitors.pop(host))
        self.start_elsewhere(name, self.copy_disk(host))

        def is_recorded():
            node = self.member(name)
            return node and node.engine.configuration.member(name).peer == self.address(name)

        self.wait_until(is_recorded, "the new address is not recorded")


async def take_backup(node):
    with closing(await node.backup(level=Level.QUORUM, timeout_s=5)) as backup:
        return await backup.read(0)
