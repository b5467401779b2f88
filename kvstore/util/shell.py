"""Commands that are printed for a user to paste into a shell."""

import shlex


def shell_line(*words: object) -> str:
    """`words` as a command, or a part of one. Each stays one word and is not expanded, whatever its characters."""
    return shlex.join(map(str, words))
