"""Divides the cases of an enumeration between the default run and the long run."""

import pytest


def long_except(cases, default):
    """`cases` as parameters, marked `long` unless they are in `default`. A plain tuple holds several arguments."""
    cases = list(cases)
    assert all(each in cases for each in default)
    return [
        pytest.param(*(each if type(each) is tuple else [each]), marks=() if each in default else pytest.mark.long)
        for each in cases
    ]


def long_after(count, cases):
    """`cases` as parameters, marked `long` after the first `count`."""
    cases = list(cases)
    return long_except(cases, cases[:count])
