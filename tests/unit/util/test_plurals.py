"""Counts with their nouns."""

from kvstore.util.plurals import plural


def test_nouns_agree_with_their_counts():
    assert [plural(count, "key") for count in (0, 1, 2_000)] == ["0 keys", "1 key", "2,000 keys"]


def test_irregular_plural_is_used_as_given():
    assert [plural(count, "entry", "entries") for count in (1, 2)] == ["1 entry", "2 entries"]
