"""The parameters of a benchmark run, and the keys and values derived from them."""

import random
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Literal

from kvcli import limits
from kvcli.connection.credentials import Credentials
from kvstore.client import Tls

if TYPE_CHECKING:
    from kvstore.client import LevelName

Workload = Literal["put", "get", "mixed", "batch", "watch"]
Operation = Literal["put", "get"]

# Size of the timestamp and sequence number in each value of `kv bench watch`.
STAMP_BYTES: Final = 16


@dataclass(frozen=True, slots=True)
class Plan:
    """`clients` is the number of concurrent requests; a batch request has `batch` operations. The run ends after
    `seconds` or `count` requests, whichever comes first. `reads_percent` of the operations are gets. `redis_endpoints`
    and `etcd_endpoints` are HOST:PORT addresses for those protocols.
    """

    workload: Workload
    endpoints: tuple[str, ...]
    protocol: str = "http"
    level: LevelName = "quorum"
    clients: int = 16
    size_bytes: int = 100
    keys: int = 1_000
    seconds: float = 5.0
    count: int | None = None
    warmup_s: float = 0.5
    batch: int = 1
    reads_percent: int = 0
    watches: int = 0
    seed: int = 0
    keep: bool = False
    timeout_s: float = 5.0
    redis_endpoints: tuple[str, ...] = ()
    etcd_endpoints: tuple[str, ...] = ()
    credentials: Credentials = field(default=Credentials(), repr=False)
    tls: Tls | None = None
    stem: str = field(default_factory=lambda: f"bench/{secrets.token_hex(4)}/")

    @property
    def setup_level(self) -> LevelName:
        """The level for creating and deleting keys. A cluster that is measured at level one may have no majority."""
        return "one" if self.level == "one" and self.reads_percent == 0 else "quorum"

    @property
    def needs_keys(self) -> bool:
        """Whether the keys must exist before the run."""
        return self.reads_percent > 0

    @property
    def calls_max(self) -> int:
        """The maximum number of requests; each watch event counts as one."""
        bound = limits.BENCH_CALLS_MAX // max(1, self.watches)
        return bound if self.count is None else min(self.count, bound)

    def key_names(self) -> list[bytes]:
        """All keys, each below the stem of this run."""
        return [f"{self.stem}{number}".encode() for number in range(self.keys)]

    def value(self) -> bytes:
        """The value of every put: incompressible, and determined by the seed."""
        return random.Random(self.seed).randbytes(self.size_bytes)

    def operations(self, client: int) -> Callable[[], Operation]:
        """A function that returns this client's next operation, determined by the seed."""
        share = self.reads_percent / 100
        draw = random.Random(f"{self.seed}/operation/{client}").random
        if share in (0, 1):
            only: Operation = "get" if share else "put"
            return lambda: only
        return lambda: "get" if draw() < share else "put"

    def key_numbers(self, client: int) -> Callable[[], int]:
        """A function that returns this client's next key number, determined by the seed."""
        draw = random.Random(f"{self.seed}/key/{client}").random
        count = self.keys
        return lambda: int(draw() * count)
