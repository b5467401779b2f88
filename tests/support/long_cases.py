"""Divides the cases of an enumeration between the default run and the long run."""

import pytest


def long_except(cases, default):
    """`cases` as parameters, marked `long` unless they are in `default`. A plain tuple holds several arguments."""
    cases = list(cases)
    assert all(case in cases for case in default)
    return [
        pytest.param(*(case if type(case) is tuple else [case]), marks=() if case in default else pytest.mark.long)
        for case in cases
    ]


def long_after(count, cases):
    """`cases` as parameters, marked `long` after the first `count`."""
    cases = list(cases)
    return long_except(cases, cases[:count])
