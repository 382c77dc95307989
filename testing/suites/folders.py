"""Temporary folders, and copies of files."""

import shutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def scratch_folder() -> Iterator[Path]:
    """An empty folder outside the repository, which is removed afterwards."""
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder).resolve()


def remove(*folders: Path) -> None:
    """Removes each folder that exists."""
    for folder in folders:
        if folder.exists():
            shutil.rmtree(folder)


def copy_into(folder: Path, sources: Iterable[Path]) -> None:
    """Copies files and folders into the folder, which is created if necessary. Links inside a source folder stay links."""
    folder.mkdir(parents=True, exist_ok=True)
    for source in sources:
        if source.is_dir():
            shutil.copytree(source, folder / source.name, symlinks=True, copy_function=shutil.copy, dirs_exist_ok=True)
        else:
            shutil.copy(source, folder)


def write_files(folder: Path, texts: Mapping[str, str]) -> None:
    """Writes each text to its path in the folder."""
    for name, text in texts.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")
