"""Knobs: internal sizes and replicated settings that are very small in some runs, as in FoundationDB's simulation.

A knob in upper case is a constant of the store, and one in lower case is the default of a setting. Every size and
setting needs a knob here, or a reason in tests/unit/harness/simulator/test_knobs.py.
"""

import random
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from kvstore.model import settings

PACKAGES: Final = ("kvstore.raft", "kvstore.storage", "kvstore.state", "kvstore.node", "kvstore.transport")

# The limits of replication. A plan that is `tight` lowers all of them.
TIGHT_LIMITS: Final = {
    "SNAPSHOT_CHUNK_BYTES": 300,
    "SNAPSHOT_CHUNKS_AHEAD_MAX": 2,
    "APPEND_ENTRIES_MAX": 3,
    "APPEND_BYTES_MAX": 500,
    "IN_FLIGHT_MESSAGES_MAX": 3,
    "APPLY_SLICE_ENTRIES_MAX": 2,
    "INBOX_MESSAGES_MAX": 4,
    "ENTRY_OPS_MAX": 2,
    "LOG_UNSYNCED_BYTES_MAX": 2_000,
    "SNAPSHOT_BATCH_FRAMES_MAX": 2,
    "SNAPSHOT_LAG_SEGMENTS_MAX": 0,
    "SNAPSHOT_FRAME_RECORDS": 2,
    "PROMOTION_LAG_ENTRIES_MAX": 5,
}

# Batches, slices and caches, by the values that they may get. None of them makes a request fail.
SIZES: Final = {
    (1, 2, 3): """
        IN_FLIGHT_TIMES_MAX _UNAPPLIED_COMMITS_MAX _PAUSE_STEPS_MAX CATCH_UP_LOG_SNAPSHOT_INTERVALS GATHER_TURNS_MAX
        LOG_CACHED_BLOCKS_MAX LATEST_SYNCS_MAX JOURNAL_FREED_ENTRIES_MAX READ_BACK_TURN_SLICES_MAX RECORD_CHECK_KEYS_MAX
        _BLOCK_KEYS _CHUNK_KEYS _CHUNK_ENTRIES_MAX _ROW_PARTS_MAX _SNAPSHOT_CHUNK_NAMES _FRAME_SLICES_MAX _SAMPLED_KEYS
        _CACHED_OVERLAYS_MAX _SINGLE_DELETES_MAX _COPIED_ELEMENTS_MAX _READ_AHEAD _UNCOUNTED_MATCHES_MAX
        UNINDEXED_MEMBERS_MAX _NAMES_SHOWN_MAX _DELETED_NAMES_MAX _EVICTION_CANDIDATES_MAX _KEYS_SCANNED_AT_ONCE_MAX
        KEYS_EXPIRED_AT_ONCE_MAX LEASES_EXPIRED_AT_ONCE_MAX LEASE_KEYS_EXPIRED_AT_ONCE_MAX EXPIRY_ENTRIES_IN_FLIGHT_MAX
        _ELEMENTS_DELETED_AT_ONCE_MAX _CONSUMERS_EVICTED_AT_ONCE_MAX LEASES_CHECKPOINTED_AT_ONCE_MAX
        STALE_HEAP_ENTRIES_MAX _TERMS_KEPT_MAX _APPLIED_POSITIONS_KEPT_MAX _ABANDONED_STAMPS_MAX _SCANNED_KEYS_MAX
        SURVEY_KEYS_MAX BATCH_PART_OPS_MAX UNAPPLIED_CHANGES_MAX _CHEAP_CHANGES_MAX QUEUE_WOKEN_MAX DIGESTS_KEPT
        WATCH_QUEUE_CHANGES_MAX WATCH_SLICE_CHANGES_MAX WATCH_BACKLOG_CHANGES_MAX _SCAN_DELAY_ITERATIONS_MAX
        SLICE_SMALL_ITEMS_MAX USAGE_PAGE_KEYS_MAX _REPORT_TOKENS_MAX SUBSCRIBERS_REPORT_ITEMS_MAX JOB_KEYS_EXAMINED_MAX
        JOB_QUEUES_LISTED_MAX _UNPINNED_LOCKS_MAX _HINT_EPOCHS_KEPT ROUNDS_IN_FLIGHT_MAX receipt_runs_max tombstones_max
        _PLAIN_LIST_STAMPS_MAX IDLE_EXPIRY_BATCH_KEYS
    """,
    (4, 16): "SLICE_ITEMS_MAX TURN_ITEMS_MAX DIGEST_EVERY_ENTRIES _BUCKET_MEMBERS_MAX history_revisions_max",
    (8, 16): "HELD_MESSAGES_MAX",  # room for a candidate's request to each other voter, or it could never win
    (1, 100, 1_000): """
        THRIFTY_ENTRY_BYTES_MAX IN_FLIGHT_BYTES_MAX STEP_BYTES_MAX FRAME_COMPRESS_BYTES_MIN FORWARDED_BYTES_MAX
        BATCH_PART_BYTES_MAX HINTS_BATCH_BYTES_MAX _GATHERED_BYTES_MAX PACKED_VALUE_BYTES_MAX _ROW_DETAIL_BYTES_MAX
        SNAPSHOT_LOAD_SLICE_BYTES SNAPSHOT_BATCH_BYTES_MAX _READ_BACK_BATCH_BYTES_MIN _SLICE_BYTES DUMP_BYTES_MAX
        RECORD_CHECK_BYTES_MAX FINAL_SNAPSHOT_STATE_BYTES_MAX DISK_RECOVERY_HISTORY_BYTES_MIN DELETE_PART_BYTES_MAX
        WATCH_QUEUE_BYTES_MAX _ROW_BYTES_MAX SNAPSHOT_LOAD_BATCH_BYTES history_bytes_max _OFFER_BYTES
        FOLLOWER_SNAPSHOT_BYTES_MAX
    """,
    (2_000, 4_000): "ENTRY_BYTES_MAX SNAPSHOT_UNSYNCED_BYTES_MAX SNAPSHOT_FRAME_BYTES_MAX SNAPSHOT_QUEUE_BYTES_MAX",
    (500, 700): "ENCRYPTED_CHUNK_BYTES clock_drift_ms_max",
    (0,): "ENCRYPTION_SETTLE_S",
    (12 << 10,): "HINT_SEGMENT_BYTES",
}

# Bounds at which requests are refused.
BOUNDS: Final = {
    (1, 2, 3): """
        HINTS_PENDING_MAX READS_PENDING_MAX PROPOSALS_PENDING_MAX ATOMIC_BATCH_SESSION_WRITES_MAX STREAM_WAITS_MAX
        WATCHES_MAX BACKUPS_MAX DUMP_COPIES_MAX PAST_KEYS_MAX ELEMENTS_MAX RENAMED_EVENTS_MAX
        _SESSION_ANSWERS_NEAR_LIMIT_MAX sessions_max session_answers_max answers_max idempotency_keys_max changes_max
        leases_max lease_keys_max streams_max stream_groups_max stream_consumers_max stream_pending_max
        auth_users_max auth_roles_max auth_user_roles_max auth_role_ranges_max
    """,
    (500, 2_000): """
        RESERVE_BYTES_MIN RESULTS_BYTES_MAX LARGE_ANSWER_BYTES_MAX LARGE_RESULTS_BYTES_MAX
        ATOMIC_BATCH_WORK_UNITS_MAX SUBSCRIBERS_TABLE_BYTES_MAX
        answer_bytes_max kept_answer_bytes_max kept_answers_bytes_max streams_bytes_max session_window_ms
    """,
    (8, 16): "CALLS_SERVED_MAX",
    (2_500,): "HINTS_PENDING_BYTES_MAX PROPOSALS_PENDING_BYTES_MAX",  # room for any write that sets up a run
    (20_000,): "PEER_BUFFER_BYTES_MAX",
}

# Only for random requests. Other clients read only one page, and may repeat a write at any time.
RANDOM_REQUEST_SIZES: Final = {(100, 1_000): "RANGE_PAGE_BYTES_MAX EVENTS_BYTES_AT_ONCE_MAX idempotency_window_ms"}


def draw_knobs(seed: int, *, refusals: bool, random_requests: bool = False) -> dict[str, int]:
    """Small values for some knobs, in half of the plans. Without `refusals`, the BOUNDS stay as they are."""
    rng = random.Random(f"{seed} knobs")
    share = rng.choice((0.0, 0.0, 0.2, 0.6))
    rows = [*SIZES.items(), *(BOUNDS.items() if refusals else ())]
    rows += RANDOM_REQUEST_SIZES.items() if random_requests else ()

    knobs = {}
    for values, names in rows:
        for name in names.split():
            knob_rng = random.Random(f"{seed} {name}")  # so that a new knob leaves the others as they are
            if knob_rng.random() < share:
                knobs[name] = knob_rng.choice(values)

    # As with the real values, a node sends fewer batches ahead than a session keeps answers. Otherwise later batches
    # could fill the session, and the one that must raise its floor would be refused for as long as it is retried.
    if answers_max := knobs.get("session_answers_max"):
        window = knobs.get("ATOMIC_BATCH_SESSION_WRITES_MAX", answers_max)
        knobs["ATOMIC_BATCH_SESSION_WRITES_MAX"] = min(window, answers_max - 1)
    return knobs


def namespaces() -> list[dict[str, Any]]:
    """Everything that can hold a knob. A constant is also in each module that has imported it by name."""
    prefixes = ("kvstore.limits", "kvstore.redis", "kvstore.util.rounds", *PACKAGES)
    modules = [vars(module) for path, module in sys.modules.items() if path.startswith(prefixes)]
    return [settings._DEFAULTS, settings._AUTH_BOUNDS, settings._STREAM_BOUNDS, *modules]


@contextmanager
def knobs_set(knobs: Mapping[str, int]) -> Iterator[None]:
    """Set `knobs` within the block, for all nodes of this process."""
    with ExitStack() as stack:
        for namespace in namespaces():
            for name in knobs.keys() & namespace.keys():
                stack.callback(namespace.__setitem__, name, namespace[name])
                namespace[name] = knobs[name]
        yield
