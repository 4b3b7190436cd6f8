"""Reproduces what SIGKILL would leave on disk before each file system call of an operation."""

import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

DISK_CALLS = ("mkdir", "rename", "replace", "link", "unlink", "rmdir", "fsync", "pwrite", "open", "ftruncate")


def every_step(work: Callable[[], Any], directory: Path, least: int = 6) -> Iterator[int]:
    """Run `work` once. Then, for each of its calls, restore `directory` to its state before that call and yield.

    The directory is copied before each call. Data in Python's buffers is in no copy, just as it would be lost.
    """
    with tempfile.TemporaryDirectory(dir=directory.parent) as copies:
        count = _copy_before_each_call(work, directory, Path(copies))
        assert count >= least, f"the operation made only {count} calls"
        for step in range(count):
            shutil.rmtree(directory, ignore_errors=True)
            copy = Path(copies, str(step))
            if copy.exists():
                copy.rename(directory)
            yield step


def _copy_before_each_call(work: Callable[[], Any], directory: Path, copies: Path) -> int:
    count, copying = 0, False

    def counted(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **options: Any) -> Any:
            nonlocal count, copying
            if not copying:
                copying = True  # Copying uses the patched functions too.
                if directory.exists():
                    shutil.copytree(directory, copies / str(count), symlinks=True)
                count, copying = count + 1, False
            return real(*args, **options)

        return call

    with patch.multiple(os, **{name: counted(getattr(os, name)) for name in DISK_CALLS}):
        work()
    return count
