"""Maps a directory of plain files to the keys below a prefix, and back. Neither direction leaves the directory."""

import os
import stat
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from raftreg.cli.kv.changes import VALUE_MAX
from raftreg.clock import SystemClock

_OPEN_DIR_FLAGS: Final = os.O_RDONLY | os.O_DIRECTORY


def folder_prefix(prefix: str) -> str:
    """Add a final slash, so that `app` does not match `app2/`."""
    return prefix if not prefix or prefix.endswith("/") else f"{prefix}/"


def is_folder_key(key: str, value: bytes) -> bool:
    """Return whether this is one of the empty keys that tools create as folders."""
    return key.endswith("/") and not value


def path_problem(name: str) -> str:
    """Return why no synced file can have this relative path, or ""."""
    parts = name.split("/")
    if "" in parts or "." in parts or ".." in parts:
        return 'its path has an empty part, "." or ".."'
    if any(part.startswith(".") for part in parts):
        return "dot files are not synced"
    # The API returns invalid UTF-8 in a key as the replacement character.
    if "\0" in name or "\ufffd" in name:
        return "its name is not valid text"
    return ""


def read_directory(directory: Path) -> tuple[dict[str, bytes], list[str]]:
    """Return the content of each file by its relative path, and a message for each that cannot be synced."""
    root = Path(os.path.realpath(directory))
    files: dict[str, bytes] = {}
    problems: list[str] = []
    # Each has its real path, its relative name, and whether a link led to it.
    pending = [(str(root), "", False)]
    while pending:
        path, name, is_linked = pending.pop()
        try:
            mode = os.lstat(path).st_mode
            if stat.S_ISLNK(mode):
                path = _link_target(root, path)
                mode = os.lstat(path).st_mode
                # This excludes loops, and links that multiply each other.
                if stat.S_ISDIR(mode) and is_linked:
                    raise ValueError("is a link to a directory, inside another such link")
                is_linked = True
            if stat.S_ISDIR(mode):
                children = sorted((one for one in os.listdir(path) if not one.startswith(".")), reverse=True)
                pending += [
                    (os.path.join(path, one), folder_prefix(name) + one, is_linked) for one in children
                ]
            else:
                files[_key_name(name)] = _read_file(path, mode)
        except OSError as error:
            problems.append(f"{directory / name} cannot be read: {error.strerror}")
        except ValueError as error:
            problems.append(f"{directory / name} {error}")
    return files, problems


def empty_directories(directory: Path, files: Iterable[str], missing: Iterable[str]) -> list[str]:
    """Return the directories above the `missing` files that exist, but contain none of `files` at any depth.

    Git removes a directory with its last file, so an empty one is usually a submodule or a volume that is absent.
    """
    candidates = _folders_of(missing) - _folders_of(files)
    return sorted(name for name in candidates if os.path.isdir(directory / name))


def _folders_of(names: Iterable[str]) -> set[str]:
    return {name[:end] for name in names for end, char in enumerate(name) if char == "/"}


def _link_target(root: Path, path: str) -> str:
    target = Path(os.path.realpath(path))
    if not target.is_relative_to(root):
        raise ValueError("is a link that leaves the directory; replace it with a copy, or remove it")
    # A link must not publish .git/config or .env. Kubernetes mounts the files of a ConfigMap as links into ..data.
    if any(part.startswith(".") and not part.startswith("..") for part in target.relative_to(root).parts):
        raise ValueError("is a link to a dot file; replace it with a copy, or remove it")
    return os.path.realpath(path, strict=True)


def _key_name(name: str) -> str:
    """Decode a path as UTF-8, whatever the locale is."""
    try:
        return os.fsencode(name).decode()
    except UnicodeDecodeError:
        raise ValueError("has a name that is not valid UTF-8; rename it") from None


def _read_file(path: str, mode: int) -> bytes:
    if not stat.S_ISREG(mode):
        raise ValueError("is not a regular file")
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        if (size := os.fstat(file.fileno()).st_size) > VALUE_MAX:
            raise ValueError(f"has {size} bytes, and the limit for a value is {VALUE_MAX}")
        return file.read()


def write_directory(directory: Path, files: Mapping[str, bytes]) -> dict[str, str]:
    """Write files by their relative paths, following no links. Return the reason for each that was not written.

    Raises OSError if the directory itself cannot be created or opened.
    """
    directory.mkdir(parents=True, exist_ok=True)
    problems: dict[str, str] = {}
    written: set[int] = set()  # inodes
    safe = {name for name in files if not path_problem(name)}
    folders = _folders_of(safe)
    root = os.open(directory, _OPEN_DIR_FLAGS)
    try:
        for name, content in files.items():
            if name not in safe or name in folders:
                problems[name] = path_problem(name) or "other keys need a directory with the same name"
                continue
            try:
                _write_file(root, name.encode().split(b"/"), content, written)
            except NotADirectoryError:
                problems[name] = "a file or a link is in the place of its directory"
            except OSError as error:
                problems[name] = error.strerror or str(error)
    finally:
        os.close(root)
    return problems


def _write_file(folder: int, parts: list[bytes], content: bytes, written: set[int]) -> None:
    """Replace a file atomically, which also leaves other hard links to it unchanged."""
    with ExitStack() as stack:
        for part in parts[:-1]:
            with suppress(FileExistsError):
                os.mkdir(part, dir_fd=folder)
            folder = os.open(part, _OPEN_DIR_FLAGS | os.O_NOFOLLOW, dir_fd=folder)
            stack.callback(os.close, folder)
        old = None
        with suppress(FileNotFoundError):
            old = os.lstat(parts[-1], dir_fd=folder)
        if old is not None and not stat.S_ISREG(old.st_mode):
            raise OSError("a link or a directory is in the place of its file")
        if old is not None and old.st_ino in written:
            raise OSError("this file system does not distinguish its name from that of another key")
        temporary = f".raftreg-{SystemClock().token(8).hex()}"
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666, dir_fd=folder)
        try:
            with open(descriptor, "wb") as file:
                if old is not None:
                    os.fchmod(descriptor, stat.S_IMODE(old.st_mode))
                file.write(content)
                inode = os.fstat(descriptor).st_ino
            os.replace(temporary, parts[-1], src_dir_fd=folder, dst_dir_fd=folder)
        except BaseException:
            os.unlink(temporary, dir_fd=folder)
            raise
        written.add(inode)
