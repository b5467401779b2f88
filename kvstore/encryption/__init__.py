"""Encryption at rest: what a node keeps on its disk can be read only with its keys. It is optional; without keys, files
are written in clear.

**Envelopes.** A key of the key file (a *master key*, 32 bytes, known by a number) never encrypts data. Each file has a
random *data key* of its own, which is stored in the file's header, wrapped (AES-256-GCM) by the master key that was
active when the file was begun. The header names that key's number and has a fingerprint of it. What a header says in
clear (sequence number, salt, where the segment before it ended, term, vote, ...) is bound to the wrapped key: a
modified header cannot be decrypted. So

- a rotation only changes the active key: new files use it, old ones stay readable for as long as their key is in
  the key file, and are gone once the log was cut and a new snapshot taken (`kvstore.node.snapshots.compaction` sees to
  both);
- a file without its key, or with another key under the same number, is distinguished from a damaged one (`WrongKey`),
  before anything is used or changed: a wrong key never looks like an empty store.

**Nonces.** None is ever used twice under one key. Master keys: 96 random bits for each file that is begun. Snapshots
and backups: the number of the chunk, because a data key belongs to one file, and that is written once, in order; one
that fails is restarted, under another data key. Segments of the journal: 96 random bits for each group. Not the
offset: a group that was torn by a crash is cut, and another one is written at the same place. A segment holds at most
some 10^5 groups, so two nonces collide with a probability below 10^-18.

**What is bound to what.** A group to its data key, and by the GROUP record before it (salt, offset, mark) to its place;
a chunk to its data key, its number, and to whether it is the last one. Nothing can be moved, swapped, dropped from the
middle or cut off, except as the journal's format allows: the last group of the last segment may be torn.

**Limits.** Whole files can be rolled back, and encrypted files replaced by plain ones, because a directory may hold
both. So this protects against reading the disk, not against writing to it. Sizes and times are visible.

May import `util`, `errors` and `limits`.
"""
