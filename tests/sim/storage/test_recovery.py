"""A recovery from several data directories: which log it chooses, which writes it adds, and what it refuses."""

import errno
import random
from contextlib import closing

import pytest
from msgspec import structs

from kvstore import limits
from kvstore.encryption.envelope import NO_KEYS
from kvstore.model import commands, steps
from kvstore.model.commands import ClockReading, HintedDelete, HintedPutTtl, Origin
from kvstore.model.features import FEATURE_LEVEL, HINT_TTL, LEVEL
from kvstore.model.membership import Configuration
from kvstore.model.primitives import Stamp
from kvstore.model.settings import TOMBSTONES_MAX
from kvstore.node.base.directory import DIVERGED_MARKER_PREFIX, Bootstrap, open_directory
from kvstore.node.hinted.records import WriteRecord
from kvstore.node.recovery.log_replay import recover_state
from kvstore.node.recovery.survivors import Unrecoverable
from kvstore.state.effects.new_cluster import REVISIONS_SKIPPED
from kvstore.state.machine import Machine
from kvstore.storage.entry import REGULAR_ENTRY
from kvstore.testing.disk import SimDisk
from tests.support.store.failing_disk import FailingDisk
from tests.support.store.journal_model import record_starts
from tests.support.store.machines import hint_put
from tests.support.store.vaults import vault

MEMBERS = {f"n{number}": f"host:{number}" for number in range(1, 6)}
STAMP = Stamp(ms=1_000, counter=0, node="n1", sequence=0)
EPOCH = 1 << 32
KEYS = vault(1)


class Member:
    """Writes the directory of a member, record by record. Entry 2 founds the cluster."""

    def __init__(self, disk, name, keys=NO_KEYS, *, token="token", founded_ms=1, level=LEVEL):
        bootstrap = Bootstrap(name, MEMBERS, token)
        self.opened = open_directory(disk, name, bootstrap, random.Random(name), segment_bytes=12 << 10, vault=keys)
        self.journal = self.opened.journal
        self.append(
            commands.encode(
                [commands.set_setting(FEATURE_LEVEL, level)], Stamp(founded_ms, counter=0, node="n1", sequence=0)
            ),
            term=1,
        )
        self.commit()

    def append(self, command, term):
        if term > self.journal.term:
            self.journal.set_term(term, None)
        self.journal.append(REGULAR_ENTRY + command, self.journal.last_index + 1, term)
        self.journal.sync()
        return self

    def put(self, keys, term=1):
        for key in keys:
            self.append(commands.encode([commands.put(key.encode(), b"value of " + key.encode())], STAMP), term)
        return self

    def hand_off(self, node, sequence, key):
        return self.append(
            commands.encode_hints(
                [hint(key)], STAMP, Origin(node, EPOCH, previous_epoch=0, first_sequence=sequence, wall_ms=5_000)
            ),
            term=1,
        )

    def accept(self, *ops, epoch=EPOCH):
        hints = self.opened.hints
        for sequence, op in enumerate(ops, 1):
            hints.append(WriteRecord(epoch, sequence, op).encode(), hints.last_index + 1, 1)
            hints.sync()
        return self

    def commit(self):
        self.journal.set_commit(self.journal.last_index)
        self.journal.sync(force_commit=True)
        return self

    def snapshot(self):
        machine = self.opened.machine
        for command, index, term in self.journal.log.entries_after(machine.applied_index):
            machine.apply(index, term, commands.decode(command[1:]))
        writer = self.opened.snapshots.writer(machine.applied_index, machine.applied_term, self.opened.initial)
        for frame in machine.snapshot():
            writer.add(frame)
        writer.commit()
        return self

    def backup(self):
        self.snapshot().close()
        return self.opened.snapshots.latest()

    def close(self):
        self.journal.close()
        self.opened.hints.close()


@pytest.fixture
def disk():
    return SimDisk()


def hint(key, ms=2_000):
    return hint_put(key.encode(), b"value of " + key.encode(), ms)


def segment(folder):
    return f"{folder}/{1:016d}.seg"


def damage(disk, folder, key):
    disk.flip(segment(folder), disk.read(segment(folder)).index(b"value of " + key.encode()))


def recover(disk, *names, **options):
    """Recover with the directories in both orders, and check that nothing is written."""
    operations = disk.operations
    state, mirrored = (recover_state(disk, each, wall_ms=5_000, vault=KEYS, **options) for each in (names, names[::-1]))
    assert state.machine.digest == mirrored.machine.digest
    assert disk.operations == operations
    return state


def keys_of(state):
    return b"".join(state.machine.contents.names(b"", None)).decode()


def test_longest_log_is_chosen_and_the_pending_writes_of_all_are_added(disk):
    Member(disk, "n1").put("a").accept(hint("x")).close()
    Member(disk, "n2", KEYS).put("abc").accept(hint("y")).close()

    state = recover(disk, "n1", "n2")
    assert (keys_of(state), state.log.reason) == ("abcxy", "it is the longest of the highest term")
    # Their receipts still work, and their revisions cannot be those of lost writes.
    assert all(state.machine.origins.result(name, EPOCH, 1).revision > REVISIONS_SKIPPED for name in ("n1", "n2"))


def test_higher_term_wins_over_a_longer_log(disk):
    Member(disk, "n1").put("abcd").close()
    Member(disk, "n2").put("a").put("e", term=2).close()
    state = recover(disk, "n1", "n2")
    assert (keys_of(state), state.log.reason) == ("ae", "it ends with the highest term")


@pytest.mark.parametrize("proof", [Member.commit, Member.snapshot])
def test_committed_entry_wins_over_a_higher_term(disk, proof):
    """Figure 8 of the Raft paper: a leader of term 4 has committed the entry of term 2."""
    proof(Member(disk, "n1").put("a", term=2)).close()
    Member(disk, "n2").put("bc", term=3).close()

    state = recover(disk, "n1", "n2")
    assert (keys_of(state), state.log.reason) == ("a", "n2 lacks the committed entry 3")
    assert state.log.conflicts == ["log entries 3 to 4 of term 3 in n2"]


def test_entries_that_conflict_with_the_chosen_log_are_named(disk):
    """Figure 8 again, but no survivor knows whether a leader of term 4 has committed the entries of term 2."""
    Member(disk, "n1").put("ab").put("cde", term=2).close()
    Member(disk, "n2").put("a").put("xy", term=3).close()
    Member(disk, "n3").put("a").close()

    state = recover(disk, "n1", "n2", "n3")
    assert keys_of(state) == "axy"
    assert state.log.conflicts == ["log entry 4 of term 1 in n1", "log entries 5 to 7 of term 2 in n1"]
    assert recover(disk, "n1", "n3").log.conflicts == []


def test_log_that_a_received_snapshot_was_about_to_replace_is_ignored(disk):
    Member(disk, "n1").put("abcd").close()
    Member(disk, "n2").put("e", term=2).snapshot().close()
    (name,) = disk.list("n2/snapshots")
    with closing(disk.open(f"n1/snapshots/{name}", create=True)) as file:
        file.pwrite(disk.read(f"n2/snapshots/{name}"), 0)

    assert keys_of(recover(disk, "n1")) == "e"


def test_write_of_a_lost_node_is_taken_from_a_log_that_is_not_chosen(disk):
    Member(disk, "n1").hand_off("n3", 1, "x").close()
    Member(disk, "n2").put("a", term=2).close()
    assert keys_of(recover(disk, "n1", "n2")) == "ax"


def test_latest_of_the_pending_writes_of_a_key_wins(disk):
    Member(disk, "n1").put("a").accept(hint("x", ms=2_000), hint("y", ms=2_003)).close()
    deletes = (
        HintedDelete(key, ms, counter=0, idempotency_key=None)
        for key, ms in ((b"a", 500), (b"x", 2_001), (b"y", 2_002))
    )
    Member(disk, "n2").accept(*deletes).close()
    assert keys_of(recover(disk, "n1", "n2")) == "ay"


def expiring_hint(key, ms, ttl_ms=60_000, idempotency_key=None):
    return HintedPutTtl(key.encode(), b"value of " + key.encode(), ms, 0, idempotency_key, ttl_ms)


def remaining_ms_after_start(machine, key, wall_ms):
    """Apply the readings of a new cluster that starts at `wall_ms`, until it has subtracted its downtime."""
    term = machine.applied_term + 1
    start_ms = machine.deadlines.clock_ms
    for passed_ms in (0, limits.DOWNTIME_CREDIT_DELAY_MS):
        reading = ClockReading(start_ms + passed_ms, resumed=True)
        entry = commands.encode(
            [commands.ConfirmOffset(wall_ms - start_ms)], Stamp(wall_ms + passed_ms, 0, "n1", 0), reading
        )
        machine.apply(machine.applied_index + 1, term, commands.decode(entry))
    return machine.remaining_ms(key, None, stream=False) + limits.DOWNTIME_CREDIT_DELAY_MS


def test_pending_time_to_live_loses_no_time_from_before_its_write(disk):
    hour_ms = 3_600_000
    written_ms = 10 * hour_ms
    Member(disk, "n1").put("a").accept(hint("x"), expiring_hint("y", written_ms, ttl_ms=hour_ms)).close()

    machine = recover_state(disk, ["n1"], wall_ms=written_ms).machine
    assert remaining_ms_after_start(machine, b"y", written_ms) == hour_ms


def test_pending_time_to_live_does_not_hide_the_downtime_from_older_keys(disk):
    hour_ms = 3_600_000
    written_ms = STAMP.ms + 10 * hour_ms
    older = commands.atomic_batch((), [steps.Put((b"older",), b"v", 12 * hour_ms)])
    member = Member(disk, "n1").append(
        commands.encode([commands.ConfirmOffset(STAMP.ms), older], STAMP, ClockReading(0)), term=1
    )
    member.accept(expiring_hint("y", written_ms)).close()

    machine = recover_state(disk, ["n1"], wall_ms=written_ms).machine
    assert remaining_ms_after_start(machine, b"older", written_ms) == pytest.approx(2 * hour_ms, abs=5_000)


def test_copy_of_an_applied_write_is_recognized_in_a_batch_with_a_time_to_live(disk):
    named = hint_put(b"x", b"value of x", 2_000, idempotency_key=b"once")
    origin = Origin("n2", EPOCH, previous_epoch=0, first_sequence=1, wall_ms=2_000)
    member = Member(disk, "n1").append(commands.encode_hints([named], STAMP, origin), term=1)
    member.accept(structs.replace(named, ms=2_001), expiring_hint("y", ms=10_000_000)).close()

    assert recover_state(disk, ["n1"], wall_ms=10_000_000).machine.get(b"x").version == 1


@pytest.mark.parametrize("level", [1, HINT_TTL - 1])
def test_pending_time_to_live_restores_the_feature_level_that_the_log_has_lost(disk, level):
    Member(disk, "n1", level=level).put("a").accept(expiring_hint("x", ms=2_000)).close()

    loader = Machine.loader()
    for frame in recover(disk, "n1").machine.snapshot():
        loader.add(frame)
    machine = loader.finish()
    assert (machine.feature_level, machine.remaining_ms(b"x", None, stream=False)) == (HINT_TTL, 60_000)


def test_plain_pending_write_does_not_raise_the_feature_level(disk):
    Member(disk, "n1", level=HINT_TTL - 1).accept(hint("x")).close()
    assert recover(disk, "n1").machine.feature_level == HINT_TTL - 1


def test_write_is_applied_once_although_it_is_in_several_places(disk):
    Member(disk, "n1").accept(hint("x"), hint("y")).accept(hint("y"), hint("z"), epoch=2 * EPOCH).close()
    Member(disk, "n2").hand_off("n1", 1, "x").close()
    state = recover(disk, "n1", "n2")
    assert [state.machine.get(key).version for key in (b"x", b"y", b"z")] == [1, 1, 1]


@pytest.mark.parametrize("keys", [NO_KEYS, KEYS], ids=["plain", "encrypted"])
def test_damage_in_any_record_that_the_snapshot_covers_is_passed_over(disk, keys):
    member = Member(disk, "n1", keys).put("a").put("b", term=2).snapshot()
    starts = [start for start, _ in record_starts(disk.read(segment("n1/journal")))]
    member.put("cd", term=3).close()

    for offset in range(starts[0], starts[-1], 3):
        disk.flip(segment("n1/journal"), offset, offset % 8)
        state = recover_state(disk, ["n1"], wall_ms=5_000, vault=keys)
        assert (keys_of(state), bool(state.survivors[0].damage)) == ("abcd", True)
        disk.flip(segment("n1/journal"), offset, offset % 8)


def test_damage_in_the_last_entry_is_passed_over_if_the_snapshot_covers_it(disk):
    Member(disk, "n1").put("ab").snapshot().close()
    damage(disk, "n1/journal", "b")
    assert keys_of(recover(disk, "n1")) == "ab"


@pytest.mark.parametrize(("key", "loss"), [("b", "log entry 4"), ("c", "the end of the log of n1")])
def test_unreadable_entry_is_named_or_taken_from_another_survivor(disk, key, loss):
    Member(disk, "n1").put("abc").close()
    damage(disk, "n1/journal", key)

    with pytest.raises(Unrecoverable, match=rf"(?s){loss}.*--skip-bad-entries.*n1/journal/0+1.seg: .* offset \d+"):
        recover(disk, "n1")
    assert keys_of(recover(disk, "n1", skip_bad_entries=True)) == "abc".replace(key, "")

    Member(disk, "n2").put("abc").close()
    damage(disk, "n2/journal", "a")
    assert keys_of(recover(disk, "n1", "n2")) == "abc"


def test_unreadable_entry_is_not_replaced_by_that_of_a_deposed_leader(disk):
    Member(disk, "n1").put("ab", term=2).close()
    Member(disk, "n2").put("xyz").close()
    damage(disk, "n1/journal", "a")
    with pytest.raises(Unrecoverable, match="log entry 3"):
        recover(disk, "n1", "n2")


def test_entry_that_an_unreadable_group_has_replaced_is_not_trusted(disk):
    member = Member(disk, "n1", KEYS).put("x")
    member.journal.truncate(3)
    member.put("a", term=2)
    *_, (end, _) = record_starts(disk.read(segment("n1/journal")))
    member.put("b", term=2).close()
    disk.flip(segment("n1/journal"), end - 1)

    with pytest.raises(Unrecoverable, match="log entry 3"):
        recover(disk, "n1")

    Member(disk, "n2").put("a", term=2).close()
    assert keys_of(recover(disk, "n1", "n2")) == "ab"


def test_unreadable_handoff_does_not_take_the_later_ones_with_it(disk):
    Member(disk, "n1").hand_off("n3", 1, "x").hand_off("n3", 2, "y").commit().close()
    damage(disk, "n1/journal", "x")
    assert keys_of(recover(disk, "n1", skip_bad_entries=True)) == "y"


@pytest.mark.parametrize("key", "xyz")
def test_unreadable_pending_write_is_named_unless_it_was_handed_off(disk, key):
    Member(disk, "n1").accept(*map(hint, "xyz")).close()
    damage(disk, "n1/intents", key)
    with pytest.raises(Unrecoverable, match=r"pending writes? of n1"):
        recover(disk, "n1")
    assert keys_of(recover(disk, "n1", skip_bad_entries=True)) == "xyz".replace(key, "")

    Member(disk, "n2").hand_off("n1", 1, "x").hand_off("n1", 2, "y").hand_off("n1", 3, "z").close()
    assert keys_of(recover(disk, "n1", "n2")) == "xyz"


def test_damaged_snapshot_is_replaced_by_the_data_of_another_survivor(disk):
    member = Member(disk, "n1").put("ab").snapshot()
    member.journal.reset(4, 1, member.opened.initial)
    member.put("c").close()
    disk.flip(member.opened.snapshots.latest().path, 300)

    with pytest.raises(Unrecoverable, match=r"snapshot that is damaged or missing; n1/snapshots/\S+: "):
        recover(disk, "n1", skip_bad_entries=True)

    Member(disk, "n2").put("a").snapshot().put("b").close()
    assert keys_of(recover(disk, "n1", "n2")) == "abc"


@pytest.mark.parametrize("keys", [NO_KEYS, KEYS], ids=["plain", "encrypted"])
@pytest.mark.parametrize("part", ["identity", "snapshots", "snapshot", "old segment", "old records", "header padding"])
def test_read_error_that_loses_nothing_is_passed_over(disk, keys, part):
    member = Member(disk, "n1", keys).put("a" * 100).snapshot().put("b").accept(hint("x"))
    member.close()
    Member(disk, "n2").put("a").close()
    path, offset = {
        "identity": ("n1/identity.json", 0),
        "snapshots": ("n1/snapshots", None),
        "snapshot": (member.opened.snapshots.latest().path, 0),
        "old segment": (segment("n1/journal"), None),
        "old records": (segment("n1/journal"), 9_000),
        "header padding": (segment("n1/intents"), 5_000),
    }[part]

    state = recover(FailingDisk(disk, path, offset), "n1", "n2")
    assert keys_of(state) == "abx"
    assert state.survivors[0].damage[0].startswith(f"{path}: ")


@pytest.mark.parametrize(("path", "offset"), [("n1", None), ("n1/journal", None), (segment("n1/journal"), 9_000)])
def test_read_error_that_hides_the_end_of_a_log_is_named(disk, path, offset):
    Member(disk, "n1").put("ab").close()
    Member(disk, "n2").put("a").close()
    failing = FailingDisk(disk, path, offset)

    with pytest.raises(Unrecoverable, match=path):
        recover(failing, "n1", "n2")

    state = recover(failing, "n1", "n2", skip_bad_entries=True)
    assert (keys_of(state), state.losses[0]) == ("a", "any entries at the end of the log of n1")


def test_missing_permission_is_not_damage(disk):
    Member(disk, "n1").put("a").close()
    with pytest.raises(PermissionError):
        recover(FailingDisk(disk, segment("n1/journal"), code=errno.EACCES), "n1", skip_bad_entries=True)


def test_snapshot_of_a_diverged_member_is_avoided(disk):
    Member(disk, "n1").put("ab").snapshot().close()
    Member(disk, "n2").put("a").snapshot().close()
    disk.open(f"n1/{DIVERGED_MARKER_PREFIX}4", create=True).close()

    state = recover(disk, "n1", "n2")
    assert (keys_of(state), state.log.snapshot.index) == ("ab", 3)


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_stale_survivor_does_not_displace_the_only_snapshot_that_the_log_continues(disk, has_snapshot):
    diverged = Member(disk, "n1").put("abc").snapshot()
    diverged.journal.reset(5, 1, diverged.opened.initial)
    diverged.put("d").close()
    disk.open(f"n1/{DIVERGED_MARKER_PREFIX}4", create=True).close()

    stale = Member(disk, "n2").put("a")
    if has_snapshot:
        stale.snapshot()
    stale.close()
    assert keys_of(recover(disk, "n1")) == keys_of(recover(disk, "n1", "n2")) == "abcd"


def test_older_snapshot_of_a_member_that_has_lost_its_newest_is_used(disk):
    member = Member(disk, "n1").put("abc").snapshot()
    member.journal.reset(6, 1, member.opened.initial)
    member.put("e").close()
    Member(disk, "n2").put("a").snapshot().close()

    state = recover(disk, "n1", "n2", skip_bad_entries=True)
    assert (keys_of(state), state.losses) == ("abce", ("log entry 6",))


def test_damaged_identity_loses_nothing(disk):
    Member(disk, "n1").put("ab").accept(hint("x")).close()
    Member(disk, "n2").put("a").close()
    disk.flip("n1/identity.json", 30)
    assert keys_of(recover(disk, "n1", "n2")) == "abx"


def test_damaged_identity_does_not_bring_back_a_deleted_write(disk):
    member = Member(disk, "n1").accept(hint("x"), hint("y")).hand_off("n1", 1, "x").put("a")
    # The second delete pushes out the tombstone of the first.
    for op in (commands.set_setting(TOMBSTONES_MAX, 1), commands.delete(b"x"), commands.delete(b"a")):
        member.append(commands.encode([op], Stamp(ms=3_000, counter=0, node="n1", sequence=0)), term=1)
    member.commit().snapshot().close()
    disk.flip("n1/identity.json", 30)

    state = recover(disk, "n1")
    assert (keys_of(state), [write.node for write in state.pending]) == ("y", ["n1"])


@pytest.mark.parametrize("other", [{"token": "other"}, {"founded_ms": 2}], ids=["id", "founding"])
def test_directories_of_different_clusters_are_refused(disk, other):
    Member(disk, "n1").put("a").snapshot().close()
    Member(disk, "n2", **other).put("abc").close()
    Member(disk, "n3").put("a").close()
    with pytest.raises(Unrecoverable, match=r"different clusters\. Repeat the command with only") as refusal:
        recover(disk, "n1", "n2", "n3", skip_bad_entries=True)

    clusters = dict(line.strip().split(": ") for line in str(refusal.value).splitlines()[1:])
    assert clusters["n1"] == clusters["n3"] != clusters["n2"]
    assert ("order of founding" in clusters["n1"]) == ("founded_ms" in other)


def test_members_that_have_committed_different_entries_are_refused(disk):
    Member(disk, "n1").put("a").commit().close()
    Member(disk, "n2").put("bc", term=2).commit().close()
    with pytest.raises(Unrecoverable, match="different entries at index 3"):
        recover(disk, "n1", "n2")


@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize(("in_directory", "in_backup"), [("a", "abc"), ("abc", "abc"), ("abc", "a")])
def test_newer_of_a_directory_and_a_backup_is_chosen(disk, in_directory, in_backup, has_snapshot):
    member = Member(disk, "n1").put(in_directory).accept(hint("x"))
    if has_snapshot:
        member.snapshot()
    member.close()

    state = recover(disk, "n1", backups=[Member(disk, "n2", KEYS).put(in_backup).backup()])
    assert keys_of(state) == "abcx"
    assert state.lost_voters == ["n2", "n3", "n4", "n5"]


def test_backup_wins_over_a_longer_log_that_was_never_committed(disk):
    Member(disk, "n1").put("abcd").close()
    state = recover(disk, "n1", backups=[Member(disk, "n2").put("a").put("x", term=2).backup()])
    assert keys_of(state) == "ax"


def test_pending_write_that_the_backup_has_is_not_applied_again(disk):
    Member(disk, "n1").accept(hint("x"), hint("y")).close()
    state = recover(disk, "n1", backups=[Member(disk, "n2").hand_off("n1", 1, "x").backup()])
    assert (keys_of(state), len(state.pending)) == ("xy", 1)


def test_backup_makes_up_for_a_damaged_entry(disk):
    Member(disk, "n1").put("abc").commit().close()
    damage(disk, "n1/journal", "a")
    assert keys_of(recover(disk, "n1", backups=[Member(disk, "n2").put("ab").backup()])) == "abc"


@pytest.mark.parametrize(("in_healthy", "source"), [("abc", "n2"), ("a", "n3")])
def test_backup_that_may_be_a_diverged_members_is_used_only_if_needed(disk, in_healthy, source):
    Member(disk, "n1").put("abc").commit().snapshot().close()
    disk.open(f"n1/{DIVERGED_MARKER_PREFIX}5", create=True).close()
    damage(disk, "n1/journal", "b")
    Member(disk, "n2").put("a").snapshot().put(in_healthy[1:]).close()

    state = recover(disk, "n1", "n2", backups=[Member(disk, "n3").put("ab").backup()])
    assert keys_of(state) == "abc"
    assert state.log.snapshot.path.startswith(source)


def test_newest_of_several_backups_is_chosen(disk):
    backups = [Member(disk, name).put(keys).backup() for name, keys in (("n1", "a"), ("n2", "abc"), ("n3", "ab"))]
    assert keys_of(recover(disk, backups=backups)) == "abc"


def test_backup_of_another_cluster_is_refused(disk):
    Member(disk, "n1").put("a").close()
    backup = Member(disk, "n2", founded_ms=2).put("xyz").backup()
    with pytest.raises(
        Unrecoverable, match=r"n1: cluster 1 of 2 .*, id \w+\n  n2/.*: cluster 2 of 2 .*, no cluster id"
    ):
        recover(disk, "n1", backups=[backup], skip_bad_entries=True)


def with_identity(backup, name, identity):
    """`backup`, after a leader has recorded the directory of the member `name`."""
    members = (each._replace(identity=identity) if each.name == name else each for each in backup.configuration.members)
    return backup._replace(configuration=Configuration(backup.configuration.index, tuple(members)))


def test_backup_of_a_cluster_without_a_founding_time_must_share_a_member(disk):
    member = Member(disk, "n1", founded_ms=0).put("a")
    member.close()
    backup = Member(disk, "n2", founded_ms=0).put("ab").backup()
    with pytest.raises(Unrecoverable, match="no cluster id"):
        recover(disk, "n1", backups=[with_identity(backup, "n1", "another")] * 2)

    assert keys_of(recover(disk, "n1", backups=[with_identity(backup, "n1", member.opened.identity.identity)])) == "ab"


def test_former_directory_of_a_replaced_member_does_not_stand_for_it(disk):
    Member(disk, "n1").put("a").close()
    backup = with_identity(Member(disk, "n2").put("ab").backup(), "n1", "its successor")
    assert "n1" in recover(disk, "n1", backups=[backup]).lost_voters


def test_empty_directory_is_refused_because_its_disk_may_not_be_mounted(disk):
    Member(disk, "n1").put("a").close()
    disk.mkdir("n2")
    with pytest.raises(Unrecoverable, match=r"n2 is not the data directory.*mounted.*leave it out"):
        recover(disk, "n1", "n2")


@pytest.mark.parametrize("names", [["n1"], ["n1", "n2"]], ids=["one", "two"])
def test_emptied_members_alone_are_refused(disk, names):
    for name in names:
        open_directory(disk, name, Bootstrap(name, MEMBERS, "token"), random.Random(name), segment_bytes=12 << 10)
    with pytest.raises(Unrecoverable, match=r"no data to recover in n1.*another member, or a backup"):
        recover(disk, *names, skip_bad_entries=True)
