"""The files that are stored as checkpoints."""

import filecmp
import hashlib
import json
import os
import random
import tarfile
from pathlib import Path

from .tools import BLOCK_BYTES


def write_random(path, regions, generator):
    """Overwrites each (offset, length) of a file with random bytes, and flushes it so no timed put pays for that."""
    path.touch()
    with path.open("r+b") as file:
        for offset, length in regions:
            file.seek(offset)
            for start in range(0, length, BLOCK_BYTES):
                file.write(generator.randbytes(min(BLOCK_BYTES, length - start)))
        file.flush()
        os.fsync(file.fileno())


def write_weights(path, size, generator):
    """Writes a safetensors file of floats with eight exponents. Only their low halves differ between calls."""
    count = size // 4
    header = json.dumps({"weights": {"dtype": "F32", "shape": [count], "data_offsets": [0, 4 * count]}}).encode()
    exponents = bytes([0x3B, 0x3C, 0x3D, 0x3E, 0xBB, 0xBC, 0xBD, 0xBE]) * 32
    unchanging = random.Random(0)
    with path.open("wb") as file:
        file.write(len(header).to_bytes(8, "little") + header)
        for start in range(0, 4 * count, BLOCK_BYTES):
            block = bytearray(generator.randbytes(min(BLOCK_BYTES, 4 * count - start)))
            block[2::4] = unchanging.randbytes(len(block) // 4)
            block[3::4] = unchanging.randbytes(len(block) // 4).translate(exponents)
            file.write(block)
        file.flush()
        os.fsync(file.fileno())


def one_percent(size, count, generator):
    """Returns `count` disjoint regions at random offsets, which together cover 1 % of `size`."""
    part = size // count
    length = part // 100
    return [(index * part + generator.randrange(part - length), length) for index in range(count)]


def sha256(stream):
    digest = hashlib.sha256()
    while block := stream.read(BLOCK_BYTES):
        digest.update(block)
    return digest.hexdigest()


def file_sha256(path):
    with path.open("rb") as file:
        return sha256(file)


def files_of(path):
    return sorted(file for file in path.rglob("*") if file.is_file()) if path.is_dir() else [path]


def as_upload(path, work):
    """Returns `path` if it is a file, and a tar archive of it if it is a folder."""
    if not path.is_dir():
        return path
    with tarfile.open(work / "upload.tar", "w") as archive:
        for file in files_of(path):
            archive.add(file, file.relative_to(path))
    return work / "upload.tar"


def real_pairs(folder, pattern):
    """Returns (name, before, after) for each file or folder `folder`/CASE/{before,after}.EXT.

    The name is CASE.EXT, and must match `pattern`.
    """
    pairs = [
        (path.parent.name + path.suffix, path, path.with_stem("after")) for path in sorted(folder.glob("*/before.*"))
    ]
    return [(name, before, after) for name, before, after in pairs if after.exists() and Path(name).match(pattern)]


def is_kept(file, before, after):
    """Returns whether `file` of the folder `after` is also in `before`, with the same content."""
    if not after.is_dir():
        return False
    old = before / file.relative_to(after)
    return old.is_file() and filecmp.cmp(old, file, shallow=False)
