"""Every replicated setting and every internal size has a knob in the simulator, or a reason to have none."""

import ast
import importlib
import re
from pathlib import Path

import kvstore
from kvjepsen.simulator.environment.knobs import (
    BOUNDS,
    PACKAGES,
    RANDOM_REQUEST_SIZES,
    SIZES,
    TIGHT_LIMITS,
    draw_knobs,
    knobs_set,
    namespaces,
)
from kvjepsen.simulator.planning.generator import make_schedule
from kvstore import limits
from kvstore.model import settings
from kvstore.node import node
from kvstore.node.membership import overview
from kvstore.raft.context import HELD_MESSAGES_MAX
from kvstore.state.machine import Machine
from tests.support.commands import ROOT

KNOBS = [*TIGHT_LIMITS, *" ".join([*SIZES.values(), *BOUNDS.values(), *RANDOM_REQUEST_SIZES.values()]).split()]
SIZE = re.compile(r"_(MAX|MIN|KEPT|BYTES|KEYS|NAMES|ENTRIES|RECORDS|AHEAD|INTERVALS)$")
DURATION = re.compile(r"_M?S(_MAX|_MIN)?$")

REASONS = {
    "It estimates memory, and bounds nothing": """
        CONSUMER_BYTES DEADLINE_BYTES EVENT_BYTES GROUP_BYTES HINT_OVERHEAD_BYTES INDEX_BYTES KEY_OVERHEAD_BYTES
        LEASE_BYTES PENDING_EVENT_BYTES STREAM_BYTES VALUE_STAMP_BYTES _ANSWER_BYTES _CHANGE_OVERHEAD_BYTES
        _COLLECTION_BYTES _DEFAULT_HISTORY_BYTES _DELETED_NAME_BYTES _ELEMENT_BYTES _FRAME_OVERHEAD_BYTES
        _HANDOUT_PART_BYTES _NAME_OVERHEAD_BYTES _RESULT_BYTES _RESULT_ITEM_OVERHEAD_BYTES _RESULT_OVERHEAD_BYTES
        _ROW_BYTES _ROW_OVERHEAD_BYTES _RUN_BYTES _SCOPE_BYTES _SESSION_BYTES _TOMBSTONE_BYTES _USER_ROLE_BYTES
        _NAMED_HINT_BYTES _TRACKED_KEY_BYTES
        _ELEMENT_OVERHEAD_BYTES _MARK_OVERHEAD_BYTES
    """,
    "It estimates work, and bounds nothing": "_MATCH_OVERHEAD_BYTES",
    "It is a tag, or the width or range of a field": """
        COMMIT_RECORD_BYTES ENCRYPTION_OVERHEAD_BYTES ENTRY_OVERHEAD_BYTES FEATURE_LEVEL_MAX GROUP_RECORD_BYTES
        NONCE_BYTES PROTOCOL_VERSION_MIN REVISION_MAX SALT_BYTES SEGMENT_HEADER_BYTES TAG_BYTES WRAPPED_BYTES _BASE_MAX
        BLOCK_BYTES _COMPACT_HEAD_BYTES _COUNTER_MAX _DIGEST_BYTES _EPOCH_MAX
        _EPOCH_OR_SEQUENCE_MAX FORMAT_WITH_STORED_RECORDS _FULL_HEAD_BYTES _HASHED_PREFIX_BYTES _HEADER_BYTES
        _HEAD_BYTES _ID_BYTES _NODES_MAX _SECTOR_BYTES _SEQUENCE_MAX _TRAILER_BYTES
    """,
    "It only validates input, and a small value would refuse what members and clients must send": """
        DECOMPRESSED_BYTES_MAX FENCE_TOKENS_MAX FRAME_BYTES_MAX GROUP_NAME_BYTES_MAX HANDSHAKES_PENDING_MAX
        HANDSHAKE_BYTES_MAX HANDSHAKE_TEXT_CHARS_MAX HTTP_LINE_BYTES_MAX IDENTITY_BYTES_MAX KEY_BYTES_MAX
        LEASES_KEPT_ALIVE_MAX MEMBERS_MAX NAME_CHARS_MAX PEERS_MAX REQUEST_ID_CHARS_MAX SEGMENT_BYTES_MAX
        TRACEPARENT_CHARS_MAX VALUE_BYTES_MAX _COMPRESSED_FRAME_BYTES_MAX _HEADER_BYTES_MAX _KOMBU_ROUTE_BYTES_MAX
        _LZ4_RATIO_MAX
    """,
    "It follows from the size of a frame, and must exceed any single result": "_RESPONSE_BYTES_MAX",
    "It is small already": """
        DISK_SNAPSHOT_INTERVALS LATE_CHECKS_MIN _OUTDATED_CHECKS_MIN _SAMPLES_MAX _SAMPLES_MIN _SCANNED_PER_CLAIM_MAX
        _SIGNING_KEYS_KEPT _UPGRADE_PINS_PERCENT_MAX _MARKS_DROPPED_AT_ONCE_MAX SNAPSHOT_QUEUE_GROWTH_MAX
        _SHORT_SEGMENT_RECORDS_BYTES
    """,
    "The simulator lowers it in another way": """
        BUFFER_SMALL_BYTES DATA_BYTES_MAX JOURNAL_KEPT_BYTES KEEPALIVE_EVERY_BYTES SEGMENT_BYTES
    """,
    "Only a real disk or socket uses it": """
        CLOSE_IN_PLACE_BYTES_MAX LOSSY_SAMPLES_MIN
    """,
    "It defines what a lock or a light load is, and the checks rely on that": """
        LOCK_VALUE_BYTES_MAX REDIS_LOCK_VALUE_BYTES_MAX _LOCK_PARTS_EXAMINED_MAX _LOCK_VALUE_BYTES_MAX
        LIGHT_LOAD_BYTES_MAX
    """,
    "Beyond it, the store gives up a promise that the runs check": """
        ALARMS_MAX TOKENS_MAX _STEPS_BACK_KEPT _KEYS_EVICTED_AT_ONCE_MAX _TOMBSTONE_KEY_BYTES _TOMBSTONE_KEYS_BYTES_MIN
        origins_max _MARKED_KEYS_BYTES_MIN _RANGE_MARKS_MIN _CHANGED_KEYS_MAX _MATCHED_BYTES_MAX _VISITED_KEYS_MAX
    """,
}


def sizes():
    """The integer constants that the simulated packages define or use, and that are named like a size."""
    root = Path(kvstore.__file__).parent
    paths = [path for package in PACKAGES for path in (root / package.removeprefix("kvstore.")).rglob("[a-z]*.py")]
    for path in paths:
        importlib.import_module(".".join(path.relative_to(root.parent).with_suffix("").parts))
    importlib.import_module("kvstore.redis.server")  # `namespaces` has only the modules that are loaded

    source = "\n".join(path.read_text(encoding="utf-8") for path in paths)
    integers = {name for namespace in namespaces() for name, value in namespace.items() if type(value) is int}
    used = integers & set(re.findall(r"\b[A-Z_0-9]+\b", source))
    return {name for name in used if SIZE.search(name) and not DURATION.search(name)}


def test_every_setting_and_size_has_either_a_knob_or_a_reason():
    replicated = {*settings.default_settings(), *settings._AUTH_BOUNDS, *settings._STREAM_BOUNDS}
    replicated |= settings.CLUSTER_SETTING_BOUNDS.keys()
    assert (replicated | sizes()) - set(KNOBS) == set(" ".join(REASONS.values()).split())


def test_each_knob_names_one_constant():
    for name in KNOBS:
        assert len({namespace[name] for namespace in namespaces() if name in namespace}) == 1, name
    assert len(KNOBS) == len(set(KNOBS))


def test_every_knob_is_drawn_within_a_few_seeds():
    drawn = {name for seed in range(60) for name in draw_knobs(seed, refusals=True, random_requests=True)}
    assert drawn | set(TIGHT_LIMITS) == set(KNOBS)


def test_no_annotation_names_a_knob():
    """It would keep the value of the run in which it is first evaluated, for all later runs of the process."""
    found = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in (ROOT / "kvstore").rglob("*.py")
        if "Annotated" in (source := path.read_text(encoding="utf-8"))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.AnnAssign) and set(KNOBS) & set(re.findall(r"\w+", ast.unparse(node.annotation)))
    ]
    assert found == []


def test_knobs_reach_imported_names_and_end_with_their_block():
    def values():
        return overview.DIGEST_EVERY_ENTRIES, node.DIGEST_EVERY_ENTRIES, Machine().settings["tombstones_max"]

    before = values()
    with knobs_set({"DIGEST_EVERY_ENTRIES": 4, "tombstones_max": 2}):
        assert values() == (4, 4, 2)
    assert values() == before


def test_batches_of_a_node_never_fill_its_session():
    for seed in range(200):
        drawn = draw_knobs(seed, refusals=True)
        window = drawn.get("ATOMIC_BATCH_SESSION_WRITES_MAX", limits.ATOMIC_BATCH_SESSION_WRITES_MAX)
        assert window < drawn.get("session_answers_max", settings._DEFAULTS["session_answers_max"]), seed


def test_candidate_can_hold_a_request_for_each_other_voter():
    for seed in range(300):
        plan = make_schedule(seed, members=True, operations=1)
        assert plan.knobs.get("HELD_MESSAGES_MAX", HELD_MESSAGES_MAX) >= len(plan.nodes + plan.spares) - 1, seed
