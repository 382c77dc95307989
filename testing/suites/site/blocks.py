"""Reads the blocks of code of a Markdown page, for the checks that run them."""

import re
from pathlib import Path

from ..commands import Failed

BLOCK = re.compile(r"^```([^\n]*)\n(.*?)^```", re.DOTALL | re.MULTILINE)


def blocks(page: Path, language: str) -> list[str]:
    """The page's blocks in that language. There must be at least one."""
    if found := [code for label, code in BLOCK.findall(page.read_text(encoding="utf-8")) if label == language]:
        return found
    raise Failed(f"{page} has no block of {language}")


def block_beginning(page: Path, first_line: str) -> str:
    """The page's first block that begins with this line."""
    for _, code in BLOCK.findall(page.read_text(encoding="utf-8")):
        if code.startswith(f"{first_line}\n"):
            return str(code)
    raise Failed(f"{page} has no block that begins with `{first_line}`")
