"""Conventions and limits of the key-value store that nodes and clients share."""

from typing import Final

# The `Flags` of a lock key. Consul's clients reject a key whose value is not the one that they expect.
LOCK_FLAG: Final = 0x2DDCCBC058A50C18
SEMAPHORE_FLAG: Final = 0xE0F69A2BAA414DE0

HISTORY_DEFAULT: Final = 10  # earlier versions per key, unless its rule says otherwise
# A rollback is one command, which changes all of its keys or none. The bytes are those of keys and restored values.
ROLLBACK_KEYS_MAX: Final = 1000
ROLLBACK_BYTES_MAX: Final = 4_150_000  # leaves room for the encoding in a command of 4 MiB
