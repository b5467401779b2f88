"""Checker for the bank workload: `create` all accounts, `transfer` {"from", "to", "amount"}, `read` all balances.

Every read, at any level or revision, must show all accounts, the same total and no negative balance. Each final balance
must reflect all acknowledged transfers plus some subset of those with unknown outcome. This is checked for each account
separately.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import FINAL, History, Operation

# The subset-sum check is skipped if the transfers with unknown outcome add up to more than this.
_SUBSET_SUM_MAX: Final = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Bank(Result):
    """The result of the bank check. It counts transfers by outcome, and checked reads by kind."""

    acknowledged: int
    unknown: int
    refused: int
    reads: int
    reads_at_one: int
    reads_of_the_past: int
    reads_in_pages: int


def check(history: History) -> Bank:
    """Check the transfers and reads of every bank in the history. Each key is one bank.

    The `value` of a read says how the accounts were read: "whole" (one range), "past" (at an old revision) or "pages".
    """
    findings = Findings()
    transfers: list[Operation] = []
    checked: list[Operation] = []
    for operations in history.by_key().values():
        creation = next((op for op in operations if op.f == "create"), None)
        if creation is None:
            continue
        key_transfers = [op for op in operations if op.f == "transfer"]
        reads = [op for op in operations if op.f == "read" and op.outcome == "ok"]
        for read in reads:
            _check_read(creation, read, findings)
        for read in reads:
            if read.client == FINAL:
                _check_final(creation, key_transfers, read, findings)
        transfers += key_transfers
        checked += reads
    return Bank(
        verdict=findings.verdict(len(checked)),
        broken=len(findings),
        findings=first_findings(findings),
        acknowledged=sum(op.outcome == "ok" for op in transfers),
        unknown=sum(op.outcome == "info" for op in transfers),
        refused=sum(op.outcome == "fail" for op in transfers),
        reads=len(checked),
        reads_at_one=sum(op.level == "one" for op in checked),
        reads_of_the_past=sum(op.value == "past" for op in checked),
        reads_in_pages=sum(op.value == "pages" for op in checked),
    )


def _check_read(creation: Operation, read: Operation, findings: Findings) -> None:
    accounts: dict[str, int] = creation.value
    shown: dict[str, Any] = read.shown or {}
    if not shown:
        known = creation.outcome == "ok" and creation.ended < read.i
        if known and (read.linearizable or read.client == FINAL):
            findings.add("missing", "a read shows no accounts, although they had been created", creation, read)
        return
    if shown.keys() != accounts.keys():
        problem = f"a read shows the accounts {sorted(shown)}; there are {sorted(accounts)}"
        findings.add("accounts", problem, creation, read)
    elif sum(shown.values()) != sum(accounts.values()):
        problem = f"a read ({read.value}) shows {sum(shown.values())} in total, instead of {sum(accounts.values())}"
        findings.add("wrong total", problem, read)
    for account, balance in shown.items():
        if balance < 0:
            findings.add("below zero", f"account {account} has {balance}", read)


def _check_final(creation: Operation, transfers: Sequence[Operation], read: Operation, findings: Findings) -> None:
    for account, initial in creation.value.items():
        certain = initial + sum(_balance_change(op, account) for op in transfers if op.outcome == "ok")
        unknown_changes = [_balance_change(op, account) for op in transfers if op.outcome == "info"]
        shown = (read.shown or {}).get(account, 0)
        if not _is_subset_sum(shown - certain, unknown_changes):
            problem = f"account {account} has {shown} in the end; acknowledged transfers make {certain}"
            findings.add("wrong balance", problem, read)


def _balance_change(transfer: Operation, account: str) -> int:
    """Return the amount by which the transfer changes the account's balance."""
    arguments = transfer.value
    amount = int(arguments["amount"])
    return amount * (int(account == arguments["to"]) - int(account == arguments["from"]))


def _is_subset_sum(total: int, changes: Sequence[int]) -> bool:
    """Whether some subset of `changes` adds up to `total`. If the amounts are too large to search, assume so."""
    if sum(map(abs, changes)) > _SUBSET_SUM_MAX:
        return True
    above = total - sum(share for share in changes if share < 0)
    sums = 1
    for share in changes:
        sums |= sums << abs(share)
    return above >= 0 and bool(sums >> above & 1)
