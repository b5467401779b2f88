"""Keeps the passwords of URLs out of messages."""

import re
from typing import Final

# A password may lack its percent-encoding, so it extends to the last @, and may even look like a port and a path.
# An IP address is no user, and the placeholder of a hint is no password. The :// may lack a character.
_USER_INFO: Final = re.compile(r"([:/]/(?!\d+(?:\.\d+){3}:\d+/)[^\s:/\[]*:)(?!PASSWORD@)\S+(?=@)")
# git+https://host:8443/repo@main. If the @ ended a password, the repository's path would follow it.
_GIT_REFERENCE: Final = re.compile(r"\W*git\+\w+://[^:/@]+:\d+/[^:@]+@[^/@]+")
_WORD: Final = re.compile(r"\S+")
_PARAMETER: Final = re.compile(r"([?&]\w*password=)[^\s&'\"]+", re.IGNORECASE)


def without_passwords(text: str) -> str:
    """`text` with *** in place of the password of each URL."""
    return _PARAMETER.sub(r"\1***", _WORD.sub(_without_user_password, text))


def _without_user_password(word: re.Match[str]) -> str:
    return word[0] if _GIT_REFERENCE.fullmatch(word[0]) else _USER_INFO.sub(r"\1***", word[0])
