"""A cheaper way to build named tuples, for code that runs for every request."""

from typing import Final

new_tuple: Final = tuple.__new__
"""`new_tuple(Point, (x, y))` equals `Point(x, y)`, at half the cost. It checks nothing, and fills in no defaults."""
