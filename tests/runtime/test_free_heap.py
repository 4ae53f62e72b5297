"""Free pages in the middle of the C heap go back to the operating system."""

import asyncio
import json
import platform
import subprocess
import sys

import pytest

from raftreg.runtime import free_heap

# Frees 62 MiB between chunks that stay, in a new process, so that other tests leave no holes in the heap.
FRAGMENTED = """
import asyncio, json, mmap
from raftreg.runtime.free_heap import release_free_heap
from raftreg.runtime.memory import tune_malloc

def resident_mib():
    return int(open("/proc/self/statm").read().split()[1]) * mmap.PAGESIZE / 2**20

async def main():
    tune_malloc()
    chunks = [bytes([number % 255 + 1]) * 65536 for number in range(1024)]
    chunks = {number: chunks[number] for number in range(31, 1024, 32)}
    before = resident_mib()
    release = asyncio.create_task(release_free_heap())
    steps = 0
    while not release.done():
        steps += 1
        await asyncio.sleep(0)
    release.result()
    released = before - resident_mib()
    is_intact = all(set(chunk) == {number % 255 + 1} for number, chunk in chunks.items())
    print(json.dumps({"released_mib": released, "steps": steps, "is_intact": is_intact}))

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators return pages themselves")
def test_free_pages_between_live_objects_are_returned_in_steps():
    ran = subprocess.run([sys.executable, "-c", FRAGMENTED], capture_output=True, timeout=60, check=True)
    result = json.loads(ran.stdout)
    assert result["released_mib"] > 50, "each of the 32 holes holds seven blocks of 256 KiB"
    assert result["steps"] > 25, "a step discards 2 MiB"
    assert result["is_intact"]


def test_nothing_is_allocated_where_the_allocator_does_not_use_sbrk(monkeypatch):
    allocated = []
    monkeypatch.setattr(free_heap, "_sbrk", lambda increment: free_heap._INITIAL_HEAP_END)
    monkeypatch.setattr(free_heap, "_malloc", allocated.append)
    asyncio.run(free_heap.release_free_heap())
    assert [] == allocated
