"""Checker for the bank workload: `create` all accounts, `transfer` {"from", "to", "amount"}, `read` all balances.

Every read, at any level or revision, must show all accounts, the same total and no negative balance. Each final balance
must reflect all acknowledged transfers plus some subset of those with unknown outcome. This is checked for each account
separately.

A `create` may be refused or have an unknown outcome, and is then repeated. A read may show no accounts until some
operation has proved that they exist. If every `create` was refused, they must not exist.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from kvjepsen.checking.subset_sums import subset_sums
from kvjepsen.checking.verdict import Findings, Result, first_findings
from kvjepsen.records import FINAL, UNMET, History, Operation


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
    complete = True

    for operations in history.by_key().values():
        creations = [op for op in operations if op.f == "create"]
        unrefused = [op for op in creations if op.outcome != "fail"]
        if not creations or (not unrefused and any(op.error == UNMET for op in creations)):
            continue  # the accounts existed before this history, with balances that it does not know

        accounts: dict[str, int] = creations[0].value
        key_transfers = [op for op in operations if op.f == "transfer"]
        reads = [op for op in operations if op.f == "read" and op.outcome == "ok"]

        # The first operation to complete that shows that the accounts exist.
        proof = min(filter(_proves_accounts, operations), key=lambda op: op.ended, default=None)
        if proof is not None and not unrefused:
            findings.add("unexpected", "the accounts exist, although their creation was refused", creations[-1], proof)
        for read in reads:
            if read.shown:
                _check_read(accounts, read, findings)
            elif proof is not None and proof.ended < read.i and (read.linearizable or read.client == FINAL):
                findings.add("missing", "a read shows no accounts, although they had been created", proof, read)

        nonempty_reads = [read for read in reads if read.shown]
        complete &= _check_final(
            accounts, key_transfers, [read for read in nonempty_reads if read.client == FINAL], findings
        )
        transfers += key_transfers
        checked += nonempty_reads

    return Bank(
        verdict=findings.verdict(len(checked) if complete else 0),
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


def _proves_accounts(op: Operation) -> bool:
    """Whether the accounts must exist once `op` has completed."""
    if op.f == "read":
        return op.outcome == "ok" and bool(op.shown)
    return op.outcome == "ok" or (op.f == "create" and op.error == UNMET)


def _check_read(accounts: dict[str, int], read: Operation, findings: Findings) -> None:
    balances: dict[str, Any] = read.shown
    if balances.keys() != accounts.keys():
        problem = f"a read shows the accounts {sorted(balances)}; there are {sorted(accounts)}"
        findings.add("accounts", problem, read)
    elif sum(balances.values()) != sum(accounts.values()):
        problem = f"a read ({read.value}) shows {sum(balances.values())} in total, instead of {sum(accounts.values())}"
        findings.add("wrong total", problem, read)

    for account, balance in balances.items():
        if balance < 0:
            findings.add("below zero", f"account {account} has {balance}", read)


def _check_final(
    accounts: dict[str, int], transfers: Sequence[Operation], reads: Sequence[Operation], findings: Findings
) -> bool:
    """Check the balances in the final `reads`. Return False if too many transfers have an unknown outcome for that."""
    complete = True
    for account, initial in accounts.items():
        certain = initial + sum(_balance_change(op, account) for op in transfers if op.outcome == "ok")
        possible = subset_sums([_balance_change(op, account) for op in transfers if op.outcome == "info"])
        if possible is None:
            complete = False
            continue

        for read in reads:
            balance = read.shown.get(account, 0)
            if balance - certain not in possible:
                problem = f"account {account} has {balance} in the end; acknowledged transfers make {certain}"
                findings.add("wrong balance", problem, read)
    return complete


def _balance_change(transfer: Operation, account: str) -> int:
    """Return the amount by which the transfer changes the account's balance."""
    arguments = transfer.value
    amount = int(arguments["amount"])
    received = amount if account == arguments["to"] else 0
    paid = amount if account == arguments["from"] else 0
    return received - paid
