"""The bank workload: one transaction creates the accounts, and each transfer reads two of them and writes both.

The creation is sent again until it succeeds, or finds that an attempt with an unknown outcome has succeeded.

A transfer is conditioned on the revisions of both records that it read. A range read returns all accounts. It is made
in one of four ways: at QUORUM, at ONE, at a past revision, or in small pages. All pages must show the revision of the
first page.
"""

import json
from collections import deque
from collections.abc import Iterable
from typing import Any, Final

from kvjepsen.checking import bank
from kvjepsen.records import History
from kvjepsen.workloads.workload import READ_S_MAX, WRITE_S_MAX, Check, Worker, Workload, WorkloadContext, make_check
from kvstore.client import LevelName, RangePage
from kvstore.client.txn import Put, TxnResult, exists, mod_revision
from kvstore.errors import KvError, LocalError

_HISTORY_KEY: Final = "bank/accounts"
_PREFIX: Final = b"bank/accounts/"
_ACCOUNTS: Final = {str(number): 100 for number in range(8)}
_AMOUNT_MAX: Final = 30
_PAGE_KEYS: Final = 3
_REVISIONS_KEPT: Final = 400

Balances = dict[str, int]


class Bank(Workload):
    """A workload in which eight clients transfer money between accounts and read all balances."""

    name = "bank"
    title = "transfers between accounts in transactions; every read shows the same total"

    def __init__(self, context: WorkloadContext, rate_hz: float) -> None:
        super().__init__(context, rate_hz)
        self._needs_creation = True
        # Revisions at which the accounts are known to exist.
        self._revisions: deque[int] = deque(maxlen=_REVISIONS_KEPT)

    def keys(self) -> Iterable[str]:
        return [_HISTORY_KEY]

    async def run_operation(self, worker: Worker) -> None:
        if self._needs_creation:
            self._needs_creation = False  # one client at a time
            result = await worker.transact("create", _HISTORY_KEY, _ACCOUNTS, lambda: _create(worker))
            self._needs_creation = result is None
        elif (chance := worker.rng.random()) < 0.6:
            await self._transfer(worker)
        elif chance < 0.7:
            await self._read_accounts(worker, "whole", "quorum")
        elif chance < 0.8:
            await self._read_accounts(worker, "whole", "one")
        elif chance < 0.9:
            await worker.query(_HISTORY_KEY, lambda: self._read_in_pages(worker), dict, level="quorum", value="pages")
        elif self._revisions:
            revision = worker.rng.choice(self._revisions)
            await self._read_accounts(worker, "past", worker.rng.choice(("quorum", "one")), revision)

    async def _transfer(self, worker: Worker) -> None:
        payer, payee = worker.rng.sample(sorted(_ACCOUNTS), 2)
        keys = [_PREFIX + account.encode() for account in (payer, payee)]
        try:
            records = [await worker.client.get(key, timeout_s=READ_S_MAX) for key in keys]
        except KvError, LocalError:
            return
        source, target = records
        if source is None or target is None:
            return

        amount = worker.rng.randint(1, _AMOUNT_MAX)
        remaining = json.loads(source.value) - amount
        if remaining < 0:
            return

        compare = [mod_revision(key) == record.mod_revision for key, record in zip(keys, (source, target), strict=True)]
        then = [Put(keys[0], b"%d" % remaining), Put(keys[1], b"%d" % (json.loads(target.value) + amount))]
        result = await worker.transact(
            "transfer",
            _HISTORY_KEY,
            {"from": payer, "to": payee, "amount": amount},
            lambda: worker.client.txn(compare, then, timeout_s=WRITE_S_MAX),
        )
        if result is not None and result.succeeded:
            self._revisions.append(result.revision)

    async def _read_accounts(self, worker: Worker, kind: str, level: LevelName, revision: int | None = None) -> None:
        await worker.query(
            _HISTORY_KEY,
            lambda: worker.client.range(prefix=_PREFIX, revision=revision, level=level, timeout_s=READ_S_MAX),
            _balances,
            level=level,
            value=kind,
        )

    async def _read_in_pages(self, worker: Worker) -> Balances:
        balances: Balances = {}
        cursor: str | None = None
        while True:
            page = await worker.client.range(prefix=_PREFIX, limit=_PAGE_KEYS, cursor=cursor, timeout_s=READ_S_MAX)
            balances |= _balances(page)
            cursor = page.cursor
            if cursor is None:
                return balances

    async def final_read(self, worker: Worker, key: str, level: LevelName, min_revision: int | None) -> None:
        if min_revision is not None:
            # This get only waits until the node has applied that revision.
            await worker.client.get(_PREFIX + b"0", level=level, min_revision=min_revision)
        await self._read_accounts(worker, "whole", level)

    @staticmethod
    def checks(history: History) -> list[Check]:
        promise = "every read shows the same total, and the final balances match the transfers"
        return [make_check("bank", promise, bank.check(history), history)]


async def _create(worker: Worker) -> TxnResult:
    keys = {_PREFIX + account.encode(): balance for account, balance in _ACCOUNTS.items()}
    puts = [Put(key, b"%d" % balance) for key, balance in keys.items()]
    return await worker.client.txn([~exists(key) for key in keys], puts, timeout_s=WRITE_S_MAX)


def _balances(page: RangePage) -> Any:
    return {key.removeprefix(_PREFIX).decode(): json.loads(record.value) for key, record in page.records}
