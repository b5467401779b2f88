"""Files of variables, as people write them."""

import pytest

from kvfleet.build.env_files import parse, render
from kvstore.errors import BadRequest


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
        ("A=1\nA=2", "2"),
    ],
)
def test_a_value_is_read(text: str, value: str) -> None:
    assert parse(text, ".env") == {"A": value}


@pytest.mark.parametrize("line", ["hunter2", "1A=hunter2", "A='hunter2", 'A="hunter2" x'])
def test_an_error_names_the_line_and_does_not_quote_it(line: str) -> None:
    with pytest.raises(BadRequest, match=r"^\.env, line 2: expected NAME=VALUE, with any quotes closed$"):
        parse(f"B=1\n{line}\n", ".env")


def test_what_is_rendered_is_read_back() -> None:
    variables = {"A": "", "B": "postgres://h/d", "C": " \"a\" #b \\n $HOME `c`\n\t'd' é\r"}
    assert parse("\n".join(render(variables)), ".env") == variables
