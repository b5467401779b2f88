"""A journal may be changed and read while its sync runs in another thread."""

import random
from contextlib import suppress

import pytest

from kvstore.encryption.envelope import Vault
from kvstore.errors import StorageFull
from kvstore.model.membership import Configuration
from kvstore.storage.journal import Journal
from tests.support.store.journal_model import DIRECTORY, node_disk
from tests.support.store.vaults import ring

SEGMENT_BYTES = 8 << 10


class ManualExecutor:
    """The test decides when the work runs, and when the journal learns that it has ended."""

    work = None
    done = None

    def start(self, work, done):
        self.work = work
        self.done = done

    def run(self):
        work = self.work
        self.work = None
        if work is not None:
            work()

    def finish(self):
        self.run()
        done = self.done
        self.done = None
        if done is not None:
            done(None)


class Scenario:
    """Random calls of one journal. `entries` has the latest entry of each index."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.disk = node_disk()
        self.vault = Vault(ring(1, 2))
        self.entries = {}
        self.open()

    def open(self):
        self.executor = ManualExecutor()
        self.journal = Journal.open(self.disk, DIRECTORY, segment_bytes=SEGMENT_BYTES, vault=self.vault, evicts=True)

    def read(self):
        return list(self.journal.log.entries_after(self.journal.log.first_index))

    def step(self):
        rng = self.rng
        journal = self.journal
        last = journal.last_index
        draw = rng.random()

        if draw < 0.35:
            if journal.has_room(900):
                self.entries[last + 1] = (b"\0" + rng.randbytes(rng.choice([20, 899])), last + 1, journal.term)
                journal.append(*self.entries[last + 1])
        elif draw < 0.55:
            if not journal.background_sync:
                journal.sync_in_background(self.executor, journal.check, reserve=True)
        elif draw < 0.75:
            rng.choice([self.executor.run, self.executor.finish])()
        elif draw < 0.83:
            journal.set_commit(rng.randint(journal.commit_index, last))
        elif draw < 0.9:
            journal.set_term(journal.term + 1, voted_for=None)
            journal.truncate(rng.randint(journal.commit_index, last) + 1)
        elif draw < 0.94:
            journal.compact(rng.randint(1, journal.commit_index), keep_bytes=0)
        elif draw < 0.96:
            self.vault.replace(ring(1, 2, active=rng.randrange(3)))
            journal.switch_to_active_key()
        elif draw < 0.975:
            self.disk.fill(rng.choice([0, SEGMENT_BYTES, 1 << 30, 1 << 30]))
        elif draw < 0.997:
            self.crash()
        else:
            journal.reset(last + 5, journal.term, Configuration(index=0, members=()))

    def crash(self):
        before = self.journal
        self.disk = self.disk.after_crash(self.rng.randrange)
        self.open()

        found = {entry[1]: entry for entry in self.read()}
        assert self.journal.term >= before.durable_term
        assert self.journal.commit_index >= before.durable_commit
        for index in range(before.log.first_index + 1, before.durable_index + 1):
            assert found[index] == self.entries[index]
        self.entries = found


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 100), marks=pytest.mark.long)], ids=str)
def test_log_reads_back_and_durable_entries_survive_a_crash(seeds):
    for seed in seeds:
        scenario = Scenario(seed)
        for step in range(600):
            with suppress(StorageFull):
                scenario.step()
            if step % 5 == 0:
                assert all(entry == scenario.entries[entry[1]] for entry in scenario.read()), seed


def test_truncation_does_not_cancel_the_switch_to_a_new_key():
    scenario = Scenario(seed=0)
    scenario.journal.append(b"\0", index=2, term=0)

    scenario.vault.replace(ring(2, 1))
    scenario.journal.switch_to_active_key()
    scenario.journal.truncate(2)
    scenario.journal.sync()

    assert scenario.journal.key_ids == [1, 2]
