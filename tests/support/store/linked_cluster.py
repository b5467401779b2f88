"""A simulated cluster with the timeouts of production, for tests of the links between members."""

from collections.abc import Sequence

from kvstore.errors import KvError
from kvstore.model.primitives import Level
from kvstore.raft.context import RaftSettings
from kvstore.testing.cluster import SimCluster, silence_logs


class LinkedCluster(SimCluster):
    """A running cluster. `voters` has the names, beginning with the first leader. Syncs take 5 ms."""

    def __init__(
        self,
        size: int,
        *,
        seed: int | str = 0,
        round_trip_s: float = 0.002,
        spares: Sequence[str] = (),
        **settings: float,
    ) -> None:
        silence_logs()
        names = [f"n{number + 1}" for number in range(size)]
        super().__init__(names, spares=spares, seed=seed, settings=RaftSettings(**settings), segment_bytes=1 << 18)
        self.network.delay_s = (0.5 * round_trip_s, 0.55 * round_trip_s)
        self.sync_s = dict.fromkeys(names, 0.005)
        self.periodic_checks = True

        self.start_all()
        self.run_for(1.0 + 30 * round_trip_s)
        assert self.leader() is not None
        self.voters = sorted(names, key=lambda name: name != self.leader())
        self._first_elections = self.invariants.elections_total

    @property
    def elections(self) -> int:
        """How many leaders were elected after the first."""
        return self.invariants.elections_total - self._first_elections

    def cut(self, name: str, *peers: str) -> None:
        """Drop all packets between `name` and each of `peers`."""
        for peer in peers:
            self.network.block(name, peer)
            self.network.block(peer, name)

    def set_round_trip(self, name: str, *peers: str, seconds: float) -> None:
        """Change the distance between `name` and each of `peers`."""
        for peer in peers:
            for link in [(name, peer), (peer, name)]:
                self.network.link_delay_s[link] = (0.5 * seconds, 0.55 * seconds)

    async def try_request(
        self, name: str, verb: str, level: Level = Level.QUORUM, *, timeout_s: float = 1.0
    ) -> KvError | None:
        """Send a "put" or a "get" to `name`, and return its error, if any."""
        key = f"{name} {level}".encode()
        arguments = (key, b"v") if verb == "put" else (key,)
        try:
            await self.call(name, lambda node: getattr(node, verb)(*arguments, level=level, timeout_s=timeout_s))
        except KvError as error:
            return error
        return None

    def serving(self) -> set[str]:
        """The voters at which a put and a get succeed. This takes two seconds."""

        async def first_error(name: str) -> KvError | None:
            return await self.try_request(name, "put") or await self.try_request(name, "get")

        errors = {name: self.tasks.start(first_error(name)) for name in self.voters if self.node(name)}
        self.run_for(2.0)
        return {name for name, error in errors.items() if error.done() and error.result() is None}

    def keep_writing(self, name: str, *, every_s: float) -> list[KvError]:
        """Send puts to `name` from now on. The returned list collects their errors."""
        errors = []

        async def put() -> None:
            self.loop.call_later(every_s, lambda: self.tasks.start(put()))
            if error := await self.try_request(name, "put", timeout_s=5.0):
                errors.append(error)

        self.tasks.start(put())
        return errors
