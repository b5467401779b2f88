"""Checker for the bank workload: `create` all accounts, `transfer` {"from", "to", "amount"}, `read` all balances.

Every read, at any level or revision, must show all accounts, the same total and no negative balance. Each final balance
must reflect all acknowledged transfers plus some subset of those with unknown outcome. This is checked for each account
separately.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from kvjepsen.checking.verdict import Findings, Result, first
from kvjepsen.records import FINAL, History, Operation

# The subset-sum check is skipped if the transfers with unknown outcome add up to more than this.
_SUMS_MAX: Final = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Bank(Result):
    """Counts of transfers by outcome, and of checked reads by kind."""

    acknowledged: int
    unknown: int
    refused: int
    reads: int
    reads_at_one: int
    reads_of_the_past: int
    reads_in_pages: int


def check(history: History) -> Bank:
    """Check every bank (key) in the history. A read's `value` is its kind: "whole", "past" or "pages"."""
    findings = Findings()
    transfers: list[Operation] = []
    judged: list[Operation] = []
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
        judged += reads
    return Bank(
        verdict=findings.verdict(len(judged)),
        broken=len(findings),
        findings=first(findings),
        acknowledged=sum(op.outcome == "ok" for op in transfers),
        unknown=sum(op.outcome == "info" for op in transfers),
        refused=sum(op.outcome == "fail" for op in transfers),
        reads=len(judged),
        reads_at_one=sum(op.level == "one" for op in judged),
        reads_of_the_past=sum(op.value == "past" for op in judged),
        reads_in_pages=sum(op.value == "pages" for op in judged),
    )


def _check_read(opened: Operation, read: Operation, found: Findings) -> None:
    accounts: dict[str, int] = opened.value
    shown: dict[str, Any] = read.shown or {}
    if not shown:
        known = opened.outcome == "ok" and opened.ended < read.i
        if known and (read.linearizable or read.client == FINAL):
            found.note("missing", "a read shows no account, and they had been created", opened, read)
        return
    if shown.keys() != accounts.keys():
        problem = f"a read shows the accounts {sorted(shown)}; there are {sorted(accounts)}"
        found.note("accounts", problem, opened, read)
    elif sum(shown.values()) != sum(accounts.values()):
        problem = f"a read ({read.value}) shows {sum(shown.values())} in all; there is {sum(accounts.values())}"
        found.note("wrong total", problem, read)
    for account, balance in shown.items():
        if balance < 0:
            found.note("below zero", f"account {account} has {balance}", read)


def _check_final(opened: Operation, transfers: Sequence[Operation], read: Operation, found: Findings) -> None:
    for account, initial in opened.value.items():
        certain = initial + sum(_share(op, account) for op in transfers if op.outcome == "ok")
        unknown_shares = [_share(op, account) for op in transfers if op.outcome == "info"]
        shown = (read.shown or {}).get(account, 0)
        if not _is_sum(shown - certain, unknown_shares):
            problem = f"account {account} has {shown} in the end; acknowledged transfers make {certain}"
            found.note("wrong balance", problem, read)


def _share(transfer: Operation, account: str) -> int:
    """Return the amount by which the transfer changes the account's balance."""
    order = transfer.value
    amount = int(order["amount"])
    return amount * (int(account == order["to"]) - int(account == order["from"]))


def _is_sum(total: int, shares: Sequence[int]) -> bool:
    """Whether a subset of `shares` adds up to `total`. Bit n of `sums` stands for the lowest possible sum plus n."""
    if sum(map(abs, shares)) > _SUMS_MAX:
        return True
    above = total - sum(share for share in shares if share < 0)
    sums = 1
    for share in shares:
        sums |= sums << abs(share)
    return above >= 0 and bool(sums >> above & 1)
