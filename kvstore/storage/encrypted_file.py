"""An encrypted container for a file: written once and sequentially, read at any offset.

    magic 8 | crc32c u32 | length u32 | version u16, flags u16, key id u32, wrapped data key
    chunk:  crc32c u32 | AES-256-GCM of 64 KiB, fewer in the last one, and its tag 16

The format of the inner file is opaque here. The last chunk may be empty. A chunk's nonce consists of the chunk number
and a flag that marks the last chunk. The chunk's checksum covers the nonce too. So damage and truncation can be
detected without the key (`verify_checksums`). Tampering that also corrects the checksums is detected on decryption.
"""

import struct
from typing import Final, NamedTuple

import google_crc32c

from kvstore import limits
from kvstore.encryption.cipher import TAG_BYTES, BrokenSeal, Cipher
from kvstore.encryption.envelope import WRAPPED_BYTES, Vault
from kvstore.encryption.keys import PLAIN
from kvstore.errors import CorruptData, NewerFormat
from kvstore.storage.disk import Disk, File

MAGIC: Final = b"kvseal\r\n"
FORMAT_VERSION: Final = 1
_CORRUPTION_ADVICE: Final = (
    "Do not delete it. Put back a good copy of the file; if it is of a node, and the others form a majority, replace "
    "this member by a new one."
)
_NEWER_VERSION_ADVICE: Final = "Start the version of kvstore that wrote it, or a later one."

_PREAMBLE = struct.Struct("<8sII")  # magic, checksum of the rest, length of the whole header
_HEADER = struct.Struct("<HHI")  # version, flags, key id
_CRC = struct.Struct("<I")
_NONCE = struct.Struct("<Q?3x")  # chunk number, whether it is the last
_CHUNK_ASSOCIATED_DATA: Final = b"kvstore sealed chunk"
_HEADER_BYTES: Final = _PREAMBLE.size + _HEADER.size + WRAPPED_BYTES
_crc32c = google_crc32c.value
_extend_crc32c = google_crc32c.extend


class _Header(NamedTuple):
    key_id: int
    wrapped: bytes  # the file's data key, encrypted with the key `key_id`
    context: bytes  # the header bytes that the wrapping authenticates


def _stored_chunk_bytes() -> int:
    return _CRC.size + limits.ENCRYPTED_CHUNK_BYTES + TAG_BYTES


def _chunk_offset(number: int) -> int:
    return _HEADER_BYTES + number * _stored_chunk_bytes()


def is_encrypted(data: bytes) -> bool:
    """Whether `data` is the beginning of an encrypted file."""
    return data[: len(MAGIC)] == MAGIC


def encrypted_size(size: int) -> int:
    """The size on disk of an encrypted file with `size` bytes of plaintext."""
    full_chunks, rest = divmod(size, limits.ENCRYPTED_CHUNK_BYTES)
    stored = _HEADER_BYTES + full_chunks * _stored_chunk_bytes()
    if rest or not full_chunks:  # even an empty file has one chunk
        stored += _CRC.size + rest + TAG_BYTES
    return stored


def verify_checksums(file: File, path: str) -> int:
    """Verify all checksums of an encrypted file without decrypting it, and return its key id. Raises CorruptData."""
    key_id = _read_header(file, path).key_id
    size = file.size()
    chunk_count = _chunk_count(size, path)
    for number in range(chunk_count):
        _read_chunk(file, path, number, chunk_count)
    return key_id


def check_if_encrypted(disk: Disk, path: str) -> int:
    """Verify the checksums of the file at `path` if it is encrypted. Raises CorruptData.

    Returns the id of its encryption key, or PLAIN if it is not encrypted.
    """
    file = disk.open(path)
    try:
        return verify_checksums(file, path) if is_encrypted(file.pread(len(MAGIC), 0)) else PLAIN
    finally:
        file.close()


def open_decrypted(disk: Disk, path: str, vault: Vault) -> tuple[File, int]:
    """Open the file at `path` for reading its plaintext. Raises CorruptData and WrongKey.

    Returns the file and the id of its encryption key, which is PLAIN if it is not encrypted.
    """
    file = disk.open(path)
    try:
        if not is_encrypted(file.pread(len(MAGIC), 0)):
            return file, PLAIN
        header = _read_header(file, path)
        cipher = vault.unwrap(path, header.key_id, header.wrapped, header.context)
        return _DecryptingReader(file, path, cipher), header.key_id
    except BaseException:
        file.close()
        raise


def create_encrypted(disk: Disk, path: str, vault: Vault) -> tuple[File, int]:
    """Create a file that is encrypted with the vault's active key, and return it with the key's id.

    If there is no active key, the file is not encrypted and the id is PLAIN. The caller must write sequentially and
    finish with `sync`, which writes the last chunk. Raises OSError.
    """
    file = disk.open(path, create=True)
    key_id = vault.active
    if key_id == PLAIN:
        return file, PLAIN

    fixed = _HEADER.pack(FORMAT_VERSION, 0, key_id)  # no flags
    wrapped, cipher = vault.wrap(key_id, MAGIC + fixed)
    checksummed = struct.pack("<I", _HEADER_BYTES) + fixed + wrapped
    try:
        file.pwrite(MAGIC + _CRC.pack(_crc32c(checksummed)) + checksummed, 0)
    except OSError:
        file.close()
        disk.remove(path)
        raise
    return _EncryptingWriter(file, cipher), key_id


def _read_header(file: File, path: str) -> _Header:
    data = file.pread(_HEADER_BYTES, 0)
    if not is_encrypted(data):
        raise CorruptData(path, 0, "this does not begin like an encrypted file", _CORRUPTION_ADVICE)
    if len(data) < _HEADER_BYTES:
        raise CorruptData(path, len(data), "the file ends within its header", _CORRUPTION_ADVICE)

    _, crc, length = _PREAMBLE.unpack_from(data)
    version, flags, key_id = _HEADER.unpack_from(data, _PREAMBLE.size)
    if _crc32c(data[len(MAGIC) + _CRC.size :]) != crc:
        raise CorruptData(path, len(MAGIC), "the header of the encrypted file has a wrong checksum", _CORRUPTION_ADVICE)
    if version != FORMAT_VERSION or flags or length != _HEADER_BYTES or not key_id:
        raise NewerFormat(
            path, _PREAMBLE.size, f"format version {version}, flags {flags} of an encrypted file", _NEWER_VERSION_ADVICE
        )

    fixed_end = _PREAMBLE.size + _HEADER.size
    return _Header(key_id, wrapped=data[fixed_end:], context=MAGIC + data[_PREAMBLE.size : fixed_end])


def _chunk_count(size: int, path: str) -> int:
    full_chunks, rest = divmod(size - _HEADER_BYTES, _stored_chunk_bytes())
    empty_chunk_bytes = _CRC.size + TAG_BYTES
    if size <= _HEADER_BYTES or 0 < rest < empty_chunk_bytes:
        raise CorruptData(path, size, "the file ends within a chunk", _CORRUPTION_ADVICE)
    return full_chunks + 1 if rest else full_chunks


def _read_chunk(file: File, path: str, number: int, chunk_count: int) -> bytes:
    """A chunk's ciphertext and tag, after verifying its checksum."""
    offset = _chunk_offset(number)
    data = file.pread(_stored_chunk_bytes(), offset)
    stored_crc = data[: _CRC.size]
    sealed = data[_CRC.size :]

    is_last = number == chunk_count - 1
    if len(sealed) < TAG_BYTES or _CRC.pack(_checksum(sealed, number, is_last)) != stored_crc:
        raise CorruptData(
            path, offset, "an encrypted chunk has a wrong checksum, or is not where the file ends", _CORRUPTION_ADVICE
        )
    return sealed


def _checksum(sealed: bytes, number: int, last: bool) -> int:
    crc: int = _extend_crc32c(_crc32c(_NONCE.pack(number, last)), sealed)
    return crc


class _DecryptingReader:
    """Read-only access to the decrypted content."""

    def __init__(self, file: File, path: str, cipher: Cipher) -> None:
        self._file = file
        self._path = path
        self._cipher = cipher
        size = file.size()
        self._chunk_count = _chunk_count(size, path)
        self._size = size - _HEADER_BYTES - self._chunk_count * (_CRC.size + TAG_BYTES)
        self._cached_number = -1  # the chunk that was read last; -1 before the first
        self._cached_plaintext = b""

    def size(self) -> int:
        return self._size

    def pread(self, size: int, offset: int) -> bytes:
        end = min(offset + size, self._size)
        pieces = []
        while offset < end:
            number, within = divmod(offset, limits.ENCRYPTED_CHUNK_BYTES)
            piece = self._chunk(number)[within : within + end - offset]
            pieces.append(piece)
            offset += len(piece)

        if offset >= self._size and not self._size:
            self._chunk(0)  # an empty file has one empty chunk, which must be authenticated too
        return b"".join(pieces)

    def _chunk(self, number: int) -> bytes:
        """The plaintext of a chunk. Raises CorruptData."""
        if number == self._cached_number:
            return self._cached_plaintext

        sealed = _read_chunk(self._file, self._path, number, self._chunk_count)
        is_last = number == self._chunk_count - 1
        nonce = _NONCE.pack(number, is_last)
        try:
            plaintext = self._cipher.open(nonce, sealed, _CHUNK_ASSOCIATED_DATA)
        except BrokenSeal:
            problem = "an encrypted chunk was changed, or belongs to another place, although its checksum is right"
            raise CorruptData(self._path, _chunk_offset(number), problem, _CORRUPTION_ADVICE) from None

        self._cached_number = number
        self._cached_plaintext = plaintext
        return plaintext

    def close(self) -> None:
        self._file.close()

    def pwrite(self, data: bytes, offset: int) -> None:
        raise ValueError("an encrypted file is written once")

    def allocate(self, size: int) -> None:
        raise ValueError("an encrypted file is written once")

    def truncate(self, size: int) -> None:
        raise ValueError("an encrypted file is written once")

    def sync(self) -> None:
        """Does nothing: the file is read-only."""


class _EncryptingWriter:
    """Encrypts sequential writes, a chunk at a time. After a failure it rejects all writes."""

    def __init__(self, file: File, cipher: Cipher) -> None:
        self._file = file
        self._cipher = cipher
        self._buffer = bytearray()
        self._size = 0
        self._chunk_count = 0
        self._failed: OSError | None = None
        self._ended = False  # whether the last chunk is written

    def size(self) -> int:
        return self._size

    def allocate(self, size: int) -> None:
        self._file.allocate(encrypted_size(size))

    def pwrite(self, data: bytes, offset: int) -> None:
        if self._failed is not None:
            raise OSError(self._failed.errno, str(self._failed))
        if self._ended or offset != self._size:
            raise ValueError(f"{len(data)} bytes at {offset}: an encrypted file is written once and in order")

        self._buffer += data
        self._size += len(data)
        # Hold back a full chunk until more follows, because it may be the last one.
        while len(self._buffer) > limits.ENCRYPTED_CHUNK_BYTES:
            self._write_chunk(last=False)

    def sync(self) -> None:
        if self._failed is not None:
            raise OSError(self._failed.errno, str(self._failed))
        if not self._ended:
            self._write_chunk(last=True)
            self._ended = True
        self._file.sync()

    def _write_chunk(self, *, last: bool) -> None:
        number = self._chunk_count
        plaintext = bytes(self._buffer[: limits.ENCRYPTED_CHUNK_BYTES])
        sealed = self._cipher.seal(_NONCE.pack(number, last), plaintext, _CHUNK_ASSOCIATED_DATA)
        crc = _CRC.pack(_checksum(sealed, number, last))
        try:
            self._file.pwrite(crc + sealed, _chunk_offset(number))
        except OSError as error:
            self._failed = error
            raise

        del self._buffer[: limits.ENCRYPTED_CHUNK_BYTES]
        self._chunk_count += 1

    def close(self) -> None:
        self._file.close()

    def pread(self, size: int, offset: int) -> bytes:
        raise ValueError("an encrypted file cannot be read while it is being written")

    def truncate(self, size: int) -> None:
        raise ValueError("an encrypted file is written in order")
