"""The meters of the Redis and etcd protocols."""

from kvstore.telemetry.metrics import REQUEST_BUCKETS, Metrics, Seconds


class RedisMeter:
    """Redis commands. There are tens of thousands a second, so they are counted in plain numbers, which are read at
    scrape time.
    """

    __slots__ = ("_seconds", "counts", "total")

    def __init__(self, metrics: Metrics) -> None:
        self.counts: dict[tuple[str, ...], float] = {}
        """(command, "ok" or the first word of the error) -> how often. Both must come from a bounded set."""
        self.total = 0
        self._seconds: dict[tuple[str, str], Seconds] = {}
        metrics.watch("kv_redis_commands_total", lambda: self.counts)
        for kind in ("read", "write"):
            for level in ("one", "quorum", "all"):
                self._seconds[kind, level] = metrics.timer("kv_redis_wait_seconds", (kind, level), REQUEST_BUCKETS)

    def done(self, which: tuple[str, str], count: int = 1) -> None:
        """Count `count` replies. `which` is a key of `counts`, such as (command, "ok")."""
        self.total += count
        counts = self.counts
        counts[which] = counts.get(which, 0) + count

    def waited(self, kind: str, level: str, seconds: float) -> None:
        """Record the duration of a batch of reads or writes ("read", "write") at the node."""
        self._seconds[kind, level].observe(seconds)


class EtcdMeter:
    """Calls of etcd's API."""

    __slots__ = ("_metrics", "_seconds", "counts")

    def __init__(self, metrics: Metrics) -> None:
        self.counts: dict[tuple[str, ...], float] = {}
        """(method, code) -> how often."""
        self._metrics = metrics
        self._seconds: dict[str, Seconds] = {}
        metrics.watch("kv_etcd_requests_total", lambda: self.counts)

    def done(self, method: str, code: str, seconds: float) -> None:
        """Counts one call. Both names must come from a bounded set."""
        self.counts[method, code] = self.counts.get((method, code), 0) + 1
        timer = self._seconds.get(method)
        if timer is None:
            timer = self._metrics.timer("kv_etcd_request_seconds", (method,), REQUEST_BUCKETS)
            self._seconds[method] = timer
        timer.observe(seconds)
