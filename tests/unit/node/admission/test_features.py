"""Feature levels: what may go into the log while versions are mixed, and the settings that came with level 2."""

from typing import Any

import pytest

from kvstore.errors import UnknownFeatureLevel
from kvstore.model import txn_steps
from kvstore.model.commands import checked, put, set_setting, with_token
from kvstore.model.features import FEATURE_LEVEL, FLOOR, LEVEL
from kvstore.model.operations import is_well_formed, required_level, within_limits
from kvstore.model.settings import CLUSTER_SETTING_BOUNDS, default_settings, with_defaults
from kvstore.model.transactions import large_transaction
from kvstore.state.machine import Machine
from kvstore.transport import framing
from tests.support.store import wire
from tests.support.store.machines import apply, load

OLD_HELLO = ["hello", 1, "cluster", "n2", "identity", 3, "http://x", "x:1", True]


def test_only_what_the_previous_release_lacks_needs_more_than_the_floor() -> None:
    large = large_transaction((), [txn_steps.Delete(b"k")], ())
    new = large_transaction((), [txn_steps.DeleteString(b"k")], ())
    for op, level in ((put(b"k", b"v"), FLOOR), (with_token(large, b"name"), FLOOR), (new, LEVEL)):
        assert required_level(op) == required_level(checked(op, auth_revision=7)) == level


def test_feature_level_never_falls_and_an_unsupported_one_stops_the_node() -> None:
    machine = Machine()
    apply(machine, set_setting(FEATURE_LEVEL, 2), set_setting(FEATURE_LEVEL, 1))
    assert machine.feature_level == 2

    with pytest.raises(UnknownFeatureLevel):
        apply(machine, set_setting(FEATURE_LEVEL, LEVEL + 1))
    assert load(machine.snapshot()).feature_level == 2


def test_changeable_settings_exist_and_have_defaults_within_bounds() -> None:
    defaults = with_defaults(default_settings())
    for name, bounds in CLUSTER_SETTING_BOUNDS.items():
        assert bounds.least <= defaults[name] <= bounds.most
        assert within_limits(set_setting(name, bounds.most))
        assert not within_limits(set_setting(name, bounds.least - 1))
        assert is_well_formed(set_setting(name, bounds.most + 1))  # the bounds may differ when the log is replayed


@pytest.mark.parametrize(
    "op",
    [(11, "clock_drift_ms_max", 5), (11, "nonsense", 5), (11, b"leases_max", 5), (11, "leases_max", 0)],
    ids=["fixed setting", "unknown setting", "name as bytes", "zero"],
)
def test_no_other_setting_can_be_changed(op: Any) -> None:
    assert not wire.is_accepted(op)
    assert not within_limits(set_setting(FEATURE_LEVEL, 2))  # only the leader itself may propose it, never a peer


def test_lowering_the_history_limit_trims_it_at_once() -> None:
    machine = Machine()
    for number in range(300):
        apply(machine, put(b"%d" % number, b"v"))
    assert machine.history.compacted == 0

    apply(machine, set_setting("history_revisions_max", 100))
    assert (machine.history.compacted, machine.revision) == (200, 300)


def test_handshake_without_a_feature_level_means_an_old_version() -> None:
    hello = framing.decode_greeting(framing._pack(OLD_HELLO))
    assert isinstance(hello, framing.Hello)
    assert hello.features == 1

    packed = framing._pack(
        framing.Hello(
            protocol=1,
            cluster_id="cluster",
            name="n2",
            identity="identity",
            incarnation=3,
            http="http://x",
            address="x:1",
            has_log=True,
            features=LEVEL,
        )
    )
    assert framing.decode_greeting(packed).features == LEVEL  # type: ignore[union-attr]
