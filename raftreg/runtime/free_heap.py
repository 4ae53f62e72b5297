"""Returns free pages in the middle of the C heap to the operating system.

glibc shrinks its heap only at the end, so a snapshot that was loaded or a Raft log that was compacted stays resident
after it is freed. `malloc_trim` would return those pages, but it locks the heap for 0.2 ms per MiB, which blocks the
event loop even if another thread calls it. This module does the same in steps: it allocates the free blocks, discards
their pages, and frees them again.

The allocators of musl and macOS return pages themselves. They do not grow the heap of `sbrk`, so nothing happens there.
"""

import asyncio
import ctypes
import mmap
from typing import Final

RELEASE_EVERY_S: Final = 10.0
_BLOCK_BYTES: Final = 256 * 1024  # below the size from which malloc uses mmap, see `memory.tune_malloc`
_BLOCKS_AT_ONCE: Final = 8  # per event loop iteration (0.4 ms)

# Unlike CDLL, PyDLL keeps the GIL, for which each of these short calls would otherwise have to wait again.
_libc = ctypes.PyDLL(None)
_sbrk = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_ssize_t)(("sbrk", _libc))
_malloc = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_size_t)(("malloc", _libc))
_free = ctypes.PYFUNCTYPE(None, ctypes.c_size_t)(("free", _libc))
_madvise = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_size_t, ctypes.c_size_t, ctypes.c_int)(("madvise", _libc))

_INITIAL_HEAP_END: Final[int] = _sbrk(0)


async def release_free_heap() -> None:
    """Discard the pages of all large free blocks. Only the main thread allocates from this heap, so call it there."""
    heap_end = _sbrk(0)
    # The blocks are held until the end, because malloc would otherwise return the same one each time.
    blocks: list[int] = []
    try:
        while (len(blocks) + 1) * _BLOCK_BYTES <= heap_end - _INITIAL_HEAP_END:
            block = _malloc(_BLOCK_BYTES)
            if not block:
                return
            blocks.append(block)
            if block + _BLOCK_BYTES > heap_end:  # The heap had to grow, so no free block is left.
                return
            _discard_pages(block)
            if len(blocks) % _BLOCKS_AT_ONCE == 0:
                await asyncio.sleep(0)
    finally:
        for block in blocks:
            _free(block)


def _discard_pages(block: int) -> None:
    """Discard the pages that lie entirely within a block. If that fails, they merely stay resident."""
    begin = block + (-block % mmap.PAGESIZE)
    end = (block + _BLOCK_BYTES) // mmap.PAGESIZE * mmap.PAGESIZE
    _madvise(begin, end - begin, mmap.MADV_DONTNEED)


async def keep_releasing_free_heap() -> None:
    while True:
        await release_free_heap()
        await asyncio.sleep(RELEASE_EVERY_S)
