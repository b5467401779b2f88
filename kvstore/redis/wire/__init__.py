"""The wire format: bytes become commands, and replies and errors become bytes.

requests.py         the parser of commands
replies.py          the types of replies, and their encoding in RESP2 and RESP3
error_replies.py    the error replies, and their mapping to and from `kvstore.errors`
large_replies.py    replies that are encoded in slices

May import the parts that `kvstore.redis` lists below it, and the layers below that package.
"""
