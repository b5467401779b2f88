"""The operations table: every kind has a row, and a kind without one is forbidden."""

from types import SimpleNamespace

import pytest

from kvstore.errors import Forbidden
from kvstore.model import commands
from kvstore.model.auth import Rights
from kvstore.model.operations import OPERATIONS, is_well_formed, permission
from kvstore.state import operations as effects

ROOT = SimpleNamespace(user="root")


def test_every_operation_kind_has_a_layout_a_table_entry_and_a_handler() -> None:
    kinds = {value for name, value in vars(commands).items() if name.startswith("OP_")}
    assert kinds == OPERATIONS.keys() == commands.FIELDS.keys() == {*effects._EFFECTS, commands.OP_CHECKED}


@pytest.mark.parametrize(
    "op",
    [(99, b"k"), commands.expire(1, [1]), commands.checked(commands.put(b"k", b"v"), 3), commands.open_session("bob")],
    ids=["without a row", "expiry", "already authorized", "session of another user"],
)
def test_internal_or_unknown_operation_is_forbidden_even_to_root(op: commands.Op) -> None:
    with pytest.raises(Forbidden):
        permission(op, ROOT)(Rights(everything=True))


def test_only_an_idempotent_kind_takes_an_idempotency_key() -> None:
    assert is_well_formed(commands.grant(1_000, b"key"))
    assert not is_well_formed((*commands.compact(1), b"key"))
