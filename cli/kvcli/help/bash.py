"""Completion for bash, in place of click's.

Bash puts a completion on the line as it is, so a key named `$(...)` would run: each one is quoted here. Bash also
replaces only what follows the last `:`, `=` or open quote of a word, so that is all that a completion may contain.
"""

import os
import re
from typing import Final

from click.shell_completion import BashComplete, add_completion_class, split_arg_string

_SCRIPT: Final = """\
%(complete_func)s() {
    local line
    COMPREPLY=()
    while IFS= read -r line; do
        case $line in
            dir,*) compopt -o dirnames ;;
            file,*) compopt -o default ;;
            plain,*) COMPREPLY+=("${line#plain,}") ;;
        esac
    done < <(env COMP_LINE="${COMP_LINE:0:COMP_POINT}" COMP_REPLACED="$2" %(complete_var)s=bash_complete "$1")
}

complete -o nosort -F %(complete_func)s %(prog_name)s
"""
_SPECIAL: Final = re.compile(r"[^\w@%+=:,./-]")
_SPECIAL_IN_DOUBLE_QUOTES: Final = re.compile(r'["$`\\!]')
_OPTION_WITH_VALUE: Final = re.compile(r"-[^=]*=")


class Bash(BashComplete):
    """Reads the line up to the cursor from COMP_LINE, and the end of it that bash will replace from COMP_REPLACED."""

    source_template = _SCRIPT

    def complete(self) -> str:
        """The completions, one on each line, as `TYPE,TEXT`."""
        line = os.environ.get("COMP_LINE", "")
        kept_line = line.removesuffix(os.environ.get("COMP_REPLACED", ""))
        *earlier_words, word = _words(line)
        if not earlier_words:
            return ""

        kept_word = _words(kept_line)[-1]
        open_quote = kept_line[-1] if kept_line.endswith(("'", '"')) else ""
        option = _OPTION_WITH_VALUE.match(word)  # of `--option=value`, click completes only the value

        lines = []
        for item in self.get_completions(earlier_words[1:], word):
            whole_word = f"{option[0] if option else ''}{item.value}"
            lines.append(f"{item.type},{_quoted(whole_word[len(kept_word) :], open_quote)}")
        return "\n".join(lines)


def register() -> None:
    """Makes click use this class for bash."""
    add_completion_class(Bash)


def _words(line: str) -> list[str]:
    """The words of an unfinished line, without their quotes. After a space, the last one is empty."""
    *words, last = split_arg_string(line + "x")  # the letter makes a word of an empty one
    return [*words, last[:-1]]


def _quoted(text: str, open_quote: str) -> str:
    """`text` in the quotes that the user has opened; bash does not double the opening one."""
    if open_quote == "'":
        return "'" + text.replace("'", r"'\''") + "'"
    if open_quote == '"':
        # The quotes are closed around each such character, because within them `\!` would keep its backslash.
        return '"' + _SPECIAL_IN_DOUBLE_QUOTES.sub(r'"\\\g<0>"', text) + '"'

    # Not `shlex.quote`: bash inserts what all completions begin with, which is nothing if only some have quotes.
    return _SPECIAL.sub(r"\\\g<0>", text)
