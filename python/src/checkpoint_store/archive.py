"""Reads the tar stream of a folder. `tarfile` takes several times as long for each small file."""

from __future__ import annotations

import tarfile
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from decimal import Decimal

_BLOCK_BYTES = tarfile.BLOCKSIZE
_END = bytes(_BLOCK_BYTES)
_MAX_EXTENSION_BYTES = 1 << 20
# The records of POSIX.1-2001 (pax) that GNU's long names stand for.
_LONG_NAMES = {tarfile.GNUTYPE_LONGNAME: "path", tarfile.GNUTYPE_LONGLINK: "linkpath"}


@dataclass
class Member:
    """An entry of an archive. Nothing has checked its paths."""

    name: str
    # One of the types of `tarfile`, such as `REGTYPE`.
    kind: bytes
    mode: int
    size: int
    link_target: str
    # 0 means unknown.
    modified_ns: int
    # Must be read before the next entry.
    content: Iterator[memoryview]


class _Stream:
    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._pieces = iter(pieces)
        self._rest = memoryview(b"")

    def take(self, size: int) -> Iterator[memoryview]:
        while size:
            if not self._rest:
                if (piece := next(self._pieces, None)) is None:
                    raise tarfile.ReadError("the archive is incomplete")
                self._rest = memoryview(piece)
            part = self._rest[:size]
            self._rest = self._rest[size:]
            size -= len(part)
            yield part

    def read(self, size: int) -> bytes:
        return b"".join(self.take(size))

    def drain(self) -> None:
        for _ in self._pieces:
            pass


def members(pieces: Iterable[bytes]) -> Iterator[Member]:
    """Yield the entries of an archive in GNU's or the pax format. Raises `tarfile.TarError` if it is malformed."""
    stream = _Stream(pieces)
    records: dict[str, str] = {}
    while (header := stream.read(_BLOCK_BYTES)) != _END:
        kind = header[156:157]
        try:
            # The checksum counts its own field as spaces.
            if _number(header[148:156]) != sum(header.rstrip(b"\0")) - sum(header[148:156]) + 8 * ord(" "):
                raise ValueError("its checksum is wrong")
            if kind == tarfile.XHDTYPE or kind in _LONG_NAMES:
                records.update(_extension(kind, _number(header[124:136]), stream))
                continue
            member = _member(header, records, stream)
        except (ValueError, ArithmeticError) as error:
            raise tarfile.ReadError(f"a header is malformed: {error}") from error

        yield member
        stream.read(-member.size % _BLOCK_BYTES)
        records = {}
    # Reading on lets the transport notice a cut.
    stream.drain()


def _member(header: bytes, records: dict[str, str], stream: _Stream) -> Member:
    size = int(records.get("size") or _number(header[124:136]))
    if size < 0:
        raise ValueError("its size is negative")
    return Member(
        name=records.get("path") or _text(header[:100]),
        kind=header[156:157],
        mode=_number(header[100:108]),
        size=size,
        link_target=records.get("linkpath") or _text(header[157:257]),
        modified_ns=int(Decimal(records.get("mtime") or _number(header[136:148])) * 10**9),
        content=stream.take(size),
    )


def _extension(kind: bytes, size: int, stream: _Stream) -> Iterator[tuple[str, str]]:
    """Yield the records that replace fields of the next header."""
    if not 0 <= size <= _MAX_EXTENSION_BYTES:
        raise ValueError("its extension is too large")
    data = stream.read(size + -size % _BLOCK_BYTES)[:size]
    if kind in _LONG_NAMES:
        yield _LONG_NAMES[kind], _text(data)
        return

    # Each record is "LENGTH KEY=VALUE\n", and its length includes all of that.
    while data:
        length = int(data[: data.index(b" ")])
        _, record = data[: max(length, 0)].split(b" ", 1)
        key, value = _text(record[:-1]).split("=", 1)
        yield key, value
        data = data[length:]


def _text(field: bytes) -> str:
    return field.partition(b"\0")[0].decode("utf-8", "surrogateescape")


def _number(field: bytes) -> int:
    """Parse octal digits, or GNU's binary form of a large number."""
    if field[0] == 0x80:
        return int.from_bytes(field[1:], "big")
    return int(field.strip(b"\0 ") or b"0", 8)
