"""Packs the program with its manual and licences, and writes a checksum beside the archive. It also runs on macOS."""

import hashlib
import platform
import shutil
import tarfile
from pathlib import Path

from ..arguments import absolute, parser_of, require_program
from ..commands import expect, output
from ..folders import copy_into, scratch_folder
from ..project import ROOT


def owned_by_root(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = "root"
    # A fraction of a second would need an extended header.
    entry.mtime = int(entry.mtime)
    return entry


def pack(tag: str, program: Path, folder: Path) -> None:
    version = output(program, "--version").split()[1]
    expect(tag == f"v{version}", f"the tag is {tag}, but the program is version {version}: correct the tag or Cargo.toml")
    name = f"funk-{version}-{platform.machine()}-{'macos' if platform.system() == 'Darwin' else 'linux'}"
    folder.mkdir(parents=True, exist_ok=True)
    file = folder / f"{name}.tar.gz"
    with scratch_folder() as scratch, tarfile.open(file, "w:gz", compresslevel=6) as archive:
        copy_into(scratch / name, [*ROOT.glob("*.md"), ROOT / "LICENSE-APACHE", ROOT / "LICENSE-MIT", ROOT / "deploy", ROOT / "docs"])
        shutil.copy(program, scratch / name / "funk")
        archive.add(scratch / name, name, filter=owned_by_root)
    # The format that `sha256sum --check` reads.
    checksum = f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}"
    (folder / f"{file.name}.sha256").write_text(f"{checksum}\n")
    print(checksum)


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("tag", help="the release's tag, which must name the program's version")
    parser.add_argument("program", type=absolute)
    parser.add_argument("folder", type=absolute, help="where the archive is written")
    arguments = parser.parse_args()
    require_program(parser, arguments.program)
    pack(arguments.tag, arguments.program, arguments.folder)


if __name__ == "__main__":
    main()
