"""A ticket points at the writes of its own call, whatever else their entry holds."""

import asyncio
from unittest.mock import Mock

import pytest

from kvstore.errors import BadRequest
from kvstore.model import commands
from kvstore.model.commands import Ticket
from kvstore.model.primitives import ZERO_STAMP
from kvstore.node.admission.proposals import AwaitedProposal, Proposals


def proposal(*keys, ticket_number=None):
    ticket = None if ticket_number is None else Ticket(issuer=7, number=ticket_number, first=0, refused=())
    return AwaitedProposal(asyncio.get_running_loop(), [commands.put(key, b"v") for key in keys], ticket=ticket)


@pytest.mark.parametrize("has_invalid_call", [False, True])
async def test_ticket_counts_the_writes_before_its_own(has_invalid_call):
    proposals = Proposals(asyncio.get_running_loop(), Mock(), lambda: ZERO_STAMP, lambda: 0)
    invalid = proposal("not bytes", ticket_number=9)
    proposals.enqueue(proposal(b"a", b"b", ticket_number=1))
    if has_invalid_call:
        proposals.enqueue(invalid)
    proposals.enqueue(proposal(b"c", b"d", b"e"))
    proposals.enqueue(proposal(b"f", ticket_number=2))

    ((entry, _),) = proposals.take(full=False)
    *puts, first_ticket, second_ticket = commands.decode(entry).ops

    assert b"".join(put.key for put in puts) == b"abcdef"
    assert (first_ticket, second_ticket) == (Ticket(7, 1, first=0, refused=()), Ticket(7, 2, first=5, refused=()))
    if has_invalid_call:
        assert isinstance(invalid.future.exception(), BadRequest)
