"""The replicated settings: defaults, bounds, and which of them operators may change.

These values decide what applying a command does, so they belong to the state and travel in snapshots. Their defaults
are part of the format: a node that replays an old log must use the same values as the nodes that first applied it. So
a default never changes; only a replicated command can replace it.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from kvstore import limits
from kvstore.model.features import COLLECTIONS, FEATURE_LEVEL

TOMBSTONES_MAX: Final = "tombstones_max"
CLOCK_DRIFT_MS_MAX: Final = "clock_drift_ms_max"
IDEMPOTENCY_WINDOW_MS: Final = "idempotency_window_ms"
IDEMPOTENCY_KEYS_MAX: Final = "idempotency_keys_max"
SESSION_WINDOW_MS: Final = "session_window_ms"
SESSIONS_MAX: Final = "sessions_max"
SESSION_ANSWERS_MAX: Final = "session_answers_max"
ANSWERS_MAX: Final = "answers_max"  # results stored for retries, in all sessions
RECEIPT_RUNS_MAX: Final = "receipt_runs_max"  # run-length encoded results of level ONE writes, per node
ORIGINS_MAX: Final = "origins_max"  # nodes whose level ONE writes are tracked
ANSWER_BYTES_MAX: Final = "answer_bytes_max"
KEPT_ANSWER_BYTES_MAX: Final = "kept_answer_bytes_max"
KEPT_ANSWERS_BYTES_MAX: Final = "kept_answers_bytes_max"
CHANGES_MAX: Final = "changes_max"
LEASES_MAX: Final = "leases_max"
LEASE_KEYS_MAX: Final = "lease_keys_max"
HISTORY_REVISIONS_MAX: Final = "history_revisions_max"
HISTORY_BYTES_MAX: Final = "history_bytes_max"

_DEFAULTS: Final = {
    TOMBSTONES_MAX: 100_000,
    CLOCK_DRIFT_MS_MAX: 1_000,
    IDEMPOTENCY_WINDOW_MS: 600_000,
    IDEMPOTENCY_KEYS_MAX: 100_000,
    SESSION_WINDOW_MS: 600_000,
    SESSIONS_MAX: 10_000,
    SESSION_ANSWERS_MAX: 1_024,
    ANSWERS_MAX: 200_000,
    RECEIPT_RUNS_MAX: 100_000,
    ORIGINS_MAX: 60,
    # Limits on transaction results: of one transaction, of one that is stored for retries, and of all stored ones.
    ANSWER_BYTES_MAX: 1 << 20,
    KEPT_ANSWER_BYTES_MAX: 64 << 10,
    KEPT_ANSWERS_BYTES_MAX: 32 << 20,
    # Keys that one operation may change: a transaction, a range delete, the end of a lease.
    CHANGES_MAX: 10_000,
    LEASES_MAX: 100_000,
    LEASE_KEYS_MAX: 10_000,
    HISTORY_REVISIONS_MAX: 50_000,
    HISTORY_BYTES_MAX: 32 << 20,
}


# Bounds on users and roles. They are read with a default, because states from before auth lack them.
_AUTH_BOUNDS: Final = {
    "auth_users_max": 10_000,
    "auth_roles_max": 1_000,
    "auth_user_roles_max": 64,
    "auth_role_ranges_max": 256,
}


def auth_bound(settings: Mapping[str, int], name: str) -> int:
    """The value of the setting `name`, which is a limit on users and roles."""
    return settings.get(name, _AUTH_BOUNDS[name])


# Bounds on streams, read likewise: all events together in bytes, the number of streams, and what each may have.
STREAMS_BYTES_MAX: Final = "streams_bytes_max"
_STREAM_BOUNDS: Final = {
    STREAMS_BYTES_MAX: 512 << 20,
    "streams_max": 10_000,
    "stream_groups_max": 1_000,
    "stream_consumers_max": 10_000,
    "stream_pending_max": 100_000,
}


def stream_bound(settings: Mapping[str, int], name: str) -> int:
    """The value of the setting `name`, which is a limit on streams."""
    if name == "streams_max" and settings.get(FEATURE_LEVEL, 1) >= COLLECTIONS:
        return settings.get(name, 100_000)  # RQ keeps a stream for each result
    return settings.get(name, _STREAM_BOUNDS[name])


LARGE_ANSWER_BYTES_MAX: Final = 8 << 20
"""The equivalent of `answer_bytes_max` for a large transaction. Part of the format, like a default."""


def with_defaults(settings: Mapping[str, int]) -> dict[str, int]:
    """A copy of `settings` in which the default is filled in for any changeable setting that is missing."""
    return {STREAMS_BYTES_MAX: _STREAM_BOUNDS[STREAMS_BYTES_MAX], **settings}


def raise_feature_level(settings: dict[str, int], level: int) -> None:
    """Raise the feature level to `level`, unless it is higher already.

    Reaching the level COLLECTIONS also raises `leases_max` if it still has its default. The reason is that job queues
    store every result with a time to live, which takes a lease.
    """
    current_level = settings.get(FEATURE_LEVEL, 1)
    if current_level < COLLECTIONS <= level and settings[LEASES_MAX] == _DEFAULTS[LEASES_MAX]:
        settings[LEASES_MAX] = 1_000_000
    settings[FEATURE_LEVEL] = max(current_level, level)


def default_settings() -> dict[str, int]:
    """A new dict with every setting at its default."""
    return dict(_DEFAULTS)


# The replicated settings that operators may change, with their bounds. The rest are decided by the build.


class Bounds(NamedTuple):
    """The minimum and maximum of a setting, in `unit`."""

    least: int
    most: int
    unit: str

    def allow(self, value: int) -> bool:
        """Whether `value` is within the bounds."""
        return self.least <= value <= self.most


CLUSTER_SETTING_BOUNDS: Final[dict[str, Bounds]] = {
    # How many changes can be read back and watched, and how large they may be together, keys and old values.
    "history_revisions_max": Bounds(100, 10_000_000, "changes"),
    "history_bytes_max": Bounds(1 << 20, 4 << 30, "bytes"),
    # How many deleted keys are remembered for late writes at level ONE.
    "tombstones_max": Bounds(1_000, 10_000_000, "keys"),
    # For how long a session lives without being used, and an idempotency key is remembered at least.
    "session_window_ms": Bounds(60_000, 86_400_000, "ms"),
    "idempotency_window_ms": Bounds(60_000, 86_400_000, "ms"),
    "leases_max": Bounds(1_000, 1_000_000, "leases"),
    # How large the events of all streams may be together.
    STREAMS_BYTES_MAX: Bounds(1 << 20, 64 << 30, "bytes"),
}


def database_bytes_max(database: int) -> str:
    """The name of the setting that limits the size of a Redis database."""
    return f"db{database}_bytes_max"


# The eviction policies; see `kvstore.state.effects.eviction_policies`. 0 is none.
EVICT_VOLATILE: Final = 1
EVICT_ANY: Final = 2


def eviction_setting_name(database: int) -> str:
    """The name of the setting that holds the eviction policy of a Redis database."""
    return f"db{database}_evict"


DATABASE_SETTINGS: Final = {
    name: bounds
    for database in range(1, limits.REDIS_DATABASES)
    for name, bounds in (
        (database_bytes_max(database), Bounds(0, 1 << 40, "bytes")),
        (eviction_setting_name(database), Bounds(0, EVICT_ANY, "policy")),
    )
}
"""The settings of the Redis databases. They are absent from the state until set; 0 turns one off."""

ALL_SETTING_BOUNDS: Final = CLUSTER_SETTING_BOUNDS | DATABASE_SETTINGS
