"""Follows docs/learning/getting-started.md word for word. Without a PART it runs all:

  rust, python, typescript   the page's blocks for that language, and the blocks for all languages

Each request must print the JSON in its comment, and the cart must get a new owner.

FUNK stands in for the build of funk-cli. The program of --shop stands in for the build of the Rust project, if that has the code and
the dependencies of the README's shop. `.ci/full packages` compiles those outside the workspace. Without --shop, the project is compiled here.
"""

import re
import tomllib
from pathlib import Path
from typing import Any

from ..commands import expect
from ..project import ROOT
from .blocks import blocks
from .terminals import GETTING_STARTED as PAGE
from .terminals import commands_of, followed, main

RESPONSE = re.compile(r"^curl .* # (\{.*\})$", re.MULTILINE)
# The responses would be the same if the page's commands had missed the owner. `owner` and `cart` are the page's variables.
EXPECT_NEW_OWNER = '''[[ $owner == [1-3] && $(curl -si $cart) == *"funk-owner: n"[!$owner]* ]] || { echo "n$owner was not killed"; exit 1; }\n'''


def dependencies(manifest: str) -> dict[str, Any]:
    """The path or else the version of each dependency, with its features."""
    entries = {name: {"version": entry} if isinstance(entry, str) else entry for name, entry in tomllib.loads(manifest)["dependencies"].items()}
    return {name: (entry.get("path") or entry["version"], set(entry.get("features", []))) for name, entry in entries.items()}


def expect_shop_of_readme(project: Path) -> None:
    readme = ROOT / "README.md"
    code, _, _ = blocks(readme, "rust")[0].partition("\n#[tokio::test")
    expect((project / "src/main.rs").read_text() == code, f"{PAGE} must show the README's program, without its test")
    added, shown = dependencies((project / "Cargo.toml").read_text()), dependencies(blocks(readme, "toml")[0])
    expect(added == shown, f"the page's commands add {added}, but the README has {shown}")


def follow(language: str, funk: Path, shop: Path | None) -> None:
    commands = commands_of(PAGE, language)
    commands[-1] += EXPECT_NEW_OWNER
    with followed(commands, language, funk, shop) as (project, output):
        if language == "rust":
            expect_shop_of_readme(project)
        promised, printed = RESPONSE.findall("".join(commands)), re.findall(r'\{"items".*?\}', output)
        expect(promised and printed == promised, f"the page promises the responses {promised}, but the commands have printed {printed}")
        print(f"{language}: {len(commands)} blocks have run, and {len(printed)} responses are as the page says")


if __name__ == "__main__":
    main(__doc__, follow)
