"""The estimated work of an atomic batch takes the batch's earlier steps into account."""

import pytest

from kvstore.model import steps
from kvstore.state.effects.steps import estimate_work
from kvstore.state.effects.work import CHANGE_COST, Estimator
from tests.support.store.machines import new_machine

ADD_TWO = steps.SetAdd((b"set",), (b"a", b"b"))
ADD_TWO_ELSEWHERE = steps.SetAdd((b"other",), (b"a", b"b"))
RENAME = steps.Rename((b"other", b"set"), only_if_absent=0)
REMOVE_TEN = steps.Remove((b"set",), kind=steps.SET, elements=(b"a",) * 10)


@pytest.mark.parametrize(
    ("batch", "changes"),
    [
        pytest.param([ADD_TWO, ADD_TWO, REMOVE_TEN, REMOVE_TEN], [2, 2, 4, 0], id="added before"),
        pytest.param([REMOVE_TEN, ADD_TWO, REMOVE_TEN], [0, 2, 2], id="added between"),
        pytest.param([ADD_TWO_ELSEWHERE, REMOVE_TEN, RENAME, REMOVE_TEN], [2, 0, 0, 2], id="renamed onto"),
    ],
)
def test_removal_is_charged_for_the_elements_that_earlier_steps_have_added(batch, changes):
    estimator = Estimator(new_machine().contents)
    assert [estimate_work(estimator, step) for step in batch] == [count * CHANGE_COST for count in changes]
