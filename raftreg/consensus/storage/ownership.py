"""Keeps a data directory usable for its node after root has run a command on it."""

import os
import stat
from pathlib import Path

from raftreg.consensus.storage.atomic_files import explained


def return_to_owner(path: Path) -> None:
    """Give root's files in a data directory to the owner of the directory. Does nothing for other users."""
    owner = path.stat()
    if os.geteuid() != 0 or owner.st_uid == 0:
        return
    with explained(path, "give the new files to the directory's owner"):
        for _, directories, files, parent in os.fwalk(f"{path}/."):
            for name in (*directories, *files):
                found = os.stat(name, dir_fd=parent, follow_symlinks=False)
                # A hard link may be a second name of a file outside the directory.
                is_linked = found.st_nlink > 1 and not stat.S_ISDIR(found.st_mode)
                if found.st_uid == 0 and not is_linked:
                    os.chown(name, owner.st_uid, owner.st_gid, dir_fd=parent, follow_symlinks=False)
