"""The operations table: every kind has a row."""

from types import SimpleNamespace
from typing import get_args

import pytest

from kvstore.errors import Forbidden
from kvstore.model import commands, stream_actions
from kvstore.model.auth import Rights
from kvstore.model.operations import OPERATIONS, is_well_formed, permission
from kvstore.model.step_properties import STEPS
from kvstore.model.steps import Step
from kvstore.state.effects import operations as effects
from kvstore.state.effects.steps import STEP_EFFECTS
from tests.support.store import wire

ROOT = SimpleNamespace(user="root")


def test_every_operation_kind_has_a_layout_a_table_entry_and_a_handler() -> None:
    kinds = {*get_args(commands.Op)}
    assert kinds == OPERATIONS.keys() == {*effects.EFFECTS, commands.Checked}
    assert len({kind.__struct_config__.tag for kind in kinds}) == len(kinds)


def test_every_kind_of_step_has_its_properties_and_an_effect() -> None:
    assert {*get_args(Step)} == STEPS.keys() == STEP_EFFECTS.keys()


def test_every_stream_action_has_its_properties_and_a_number_of_its_own() -> None:
    assert {*get_args(stream_actions.Action)} == stream_actions.ACTIONS.keys()
    for kinds in (get_args(stream_actions.Change), get_args(stream_actions.Request)):
        assert len({stream_actions.ACTIONS[kind].number for kind in kinds}) == len(kinds)


@pytest.mark.parametrize(
    "op",
    [commands.expire(1, [1]), commands.checked(commands.put(b"k", b"v"), 3), commands.open_session("bob")],
    ids=["expiry", "already authorized", "session of another user"],
)
def test_internal_operation_is_forbidden_even_to_root(op: commands.Op) -> None:
    with pytest.raises(Forbidden):
        permission(op, ROOT)(Rights(everything=True))


def test_only_an_idempotent_kind_takes_an_idempotency_key() -> None:
    assert is_well_formed(commands.grant(1_000, b"key"))
    assert not wire.is_accepted((commands.OP_CLOSE_SESSION, 1, b"key"))
