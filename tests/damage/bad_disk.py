"""An ext4 file system whose device has bad sectors.

The kernel's own page cache and file system run on a loop device. Its image is a single file that this module serves
through FUSE (see fuse(4)), and reads of a bad block fail there with EIO. A write heals the block, as on a disk that remaps it.
"""

import ctypes
import errno
import fcntl
import mmap
import multiprocessing
import os
import stat
import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.support import require

BLOCK_BYTES = 4096
DISK_BYTES = 1 << 30
WRITE_BYTES_MAX = 128 << 10
FIBMAP = 1
REQUEST = struct.Struct("IIQ24x")
REPLY = struct.Struct("IiQ")
# The arguments of both a read and a write.
TRANSFER = struct.Struct("8xQI20x")
FORGET, GETATTR, OPEN, READ, WRITE, INIT, INTERRUPT = 2, 3, 14, 15, 16, 26, 36
BIG_WRITES = 1 << 5
DIRECT_IO = 1


def is_supported() -> bool:
    return os.geteuid() == 0 and all(map(os.path.exists, ["/dev/fuse", "/dev/loop-control"]))


def serve(channel: int, is_bad: mmap.mmap) -> None:
    """Answers the kernel until the image is unmounted."""
    contents = mmap.mmap(-1, DISK_BYTES)
    fixed = {INIT: struct.pack("4I4xI40x", 7, 28, 0, BIG_WRITES, WRITE_BYTES_MAX),
             GETATTR: struct.pack("16xQQ44xII20x", 1, DISK_BYTES, stat.S_IFREG | 0o600, 1),
             OPEN: struct.pack("8xI4x", DIRECT_IO)}

    def answer(opcode: int, arguments: bytes) -> tuple[int, bytes]:
        if opcode not in (READ, WRITE):
            # The kernel treats a missing fsync or flush as a success.
            return (0, fixed[opcode]) if opcode in fixed else (errno.ENOSYS, b"")
        start, length = TRANSFER.unpack_from(arguments)
        blocks = slice(start // BLOCK_BYTES, -(-(start + length) // BLOCK_BYTES))
        if opcode == READ:
            return (errno.EIO, b"") if any(is_bad[blocks]) else (0, contents[start:start + length])
        contents[start:start + length] = arguments[TRANSFER.size:]
        is_bad[blocks] = bytes(len(is_bad[blocks]))
        return 0, struct.pack("I4x", length)

    with suppress(OSError):
        while request := os.read(channel, WRITE_BYTES_MAX + BLOCK_BYTES):
            _, opcode, number = REQUEST.unpack_from(request)
            if opcode not in (FORGET, INTERRUPT):
                error, body = answer(opcode, request[REQUEST.size:])
                os.write(channel, REPLY.pack(REPLY.size + len(body), -error, number) + body)


class BadDisk:
    def __init__(self, path: Path, is_bad: mmap.mmap):
        self.path = path
        self.is_bad = is_bad

    def ruin(self, path: Path, position: int) -> None:
        """Makes the sector under one byte of a file unreadable, and drops the file from the page cache."""
        with path.open("rb") as file:
            os.fsync(file)
            [block] = struct.unpack("i", fcntl.ioctl(file, FIBMAP, struct.pack("i", position // BLOCK_BYTES)))
            self.is_bad[block] = 1
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            with suppress(OSError):
                os.pread(file.fileno(), 1, position)
                require(False, f"byte {position} of {path} is still readable")


@contextmanager
def bad_disk(scratch: Path) -> Iterator[BadDisk]:
    """Mounts the file system in `scratch` with `errors=remount-ro`, so that a careless write has consequences."""
    image = scratch / "image"
    disk = BadDisk(scratch / "disk", mmap.mmap(-1, DISK_BYTES // BLOCK_BYTES))
    image.touch()
    disk.path.mkdir()
    with ExitStack() as cleanup:
        with open("/dev/fuse", "r+b", buffering=0) as channel:
            options = f"fd={channel.fileno()},rootmode={stat.S_IFREG:o},user_id=0,group_id=0,allow_other"
            require(ctypes.CDLL(None).mount(b"image", bytes(image), b"fuse", 0, options.encode()) == 0, "cannot mount FUSE")
            cleanup.callback(subprocess.run, ["umount", "--lazy", image])
            multiprocessing.get_context("fork").Process(target=serve, args=(channel.fileno(), disk.is_bad), daemon=True).start()
        subprocess.run(["mkfs.ext4", "-q", "-F", f"-b{BLOCK_BYTES}", "-Enodiscard,lazy_journal_init", image], check=True)
        subprocess.run(["mount", "-oloop,noinit_itable,errors=remount-ro", image, disk.path], check=True)
        cleanup.callback(subprocess.run, ["umount", "--lazy", disk.path])
        yield disk
