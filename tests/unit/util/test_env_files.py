"""Parsing and rendering .env files."""

import pytest

from kvstore.errors import BadRequest
from kvstore.util.env_files import parse, render


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("A=b", "b"),
        ("# why\n\nexport A = b c  # comment\r\n", "b c"),
        ("A=", ""),
        ("A= # none", ""),
        ("A=#fff", "#fff"),
        ("A=postgres://u:p#1@h/d?x=y", "postgres://u:p#1@h/d?x=y"),
        ("A='$B \\n # kept'", "$B \\n # kept"),
        ('A="one\\ntwo \\"2\\" \\d" # comment', 'one\ntwo "2" \\d'),
        ('A="-----BEGIN\nKEY-----"\n', "-----BEGIN\nKEY-----"),
        ('A="a\\\nb"', "a\\\nb"),
        ("A=1\nA=2", "2"),
    ],
)
def test_a_value_is_read(text: str, value: str) -> None:
    assert parse(text, ".env") == {"A": value}


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("hunter2", "expected NAME=VALUE, or a comment that begins with #"),
        ("A B=hunter2", "expected NAME=VALUE, or a comment that begins with #"),
        ("A='hunter2", "the quote is not closed"),
        ('A="hunter2" x', "unexpected text after the closing quote"),
    ],
)
def test_an_error_names_the_line_and_does_not_quote_it(line: str, problem: str) -> None:
    with pytest.raises(BadRequest, match=rf"^\.env, line 2: {problem}$"):
        parse(f"B=1\n{line}\n", ".env")


def test_rendered_variables_round_trip() -> None:
    variables = {"A": "", "B": "postgres://h/d", "C": " \"a\" #b \\n $HOME `c`\n\t'd' é\r"}
    assert parse("\n".join(render(variables)), ".env") == variables
