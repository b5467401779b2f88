"""Keeps the passwords of URLs out of messages."""

import re
from typing import Final

# A password may lack its percent-encoding, so it extends to the last @. Neither a port (host:80/repo@main) nor
# the placeholder of a hint is one.
_USER_INFO: Final = re.compile(r"(://[^\s:/\[]*:)(?!\d+[/,]|PASSWORD@)\S+(?=@)")
_PARAMETER: Final = re.compile(r"([?&]\w*password=)[^\s&'\"]+", re.IGNORECASE)


def without_passwords(text: str) -> str:
    """`text` with *** in place of the password of each URL."""
    return _PARAMETER.sub(r"\1***", _USER_INFO.sub(r"\1***", text))
