"""A leader's records of all its followers, which the parts of `Leadership` share (etcd: tracker.ProgressTracker)."""

from kvstore.raft.context import Context
from kvstore.raft.progress import Progress


class ProgressTracker:
    """The `Progress` of every other member, and which of them vote."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.progress: dict[str, Progress] = {}
        """By name, for every other member, including learners."""
        self.followers: list[tuple[str, Progress]] = []
        """The items of `progress`."""
        self.peers: list[str] = []
        """The names of the other voters."""
        self.voters: list[Progress] = []
        """The progress of the other voters."""
        self.is_voter = False
        """Whether this node votes. A leader that has removed itself leads until that change is committed."""
        self.voters_total = 0
        """The number of voters, including this node if it is one."""
        self.seq = 0
        """The number of the last append or snapshot chunk to any follower; the next has `seq + 1`."""

    def update_members(self, next_index: int) -> None:
        """Adopt the configuration in effect. Replication to a new member starts at the entry `next_index`."""
        context = self._context
        for removed in self.progress.keys() - set(context.others):
            self.progress.pop(removed).drop_snapshot()
        for name in context.others:
            if name not in self.progress:
                self.progress[name] = Progress(next_index, context.now_s)

        self.followers = list(self.progress.items())
        self.peers = [name for name in context.voters if name != context.name]
        self.voters = [self.progress[name] for name in self.peers]
        self.is_voter = context.name in context.voters
        self.voters_total = len(context.voters)
