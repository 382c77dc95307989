"""Adds the program that FUNK_PROGRAM names to the wheel. Without that variable the wheel has only the SDK."""

import os
import re
import struct
import subprocess
from pathlib import Path
from typing import Any

from elftools.common.exceptions import ELFError
from elftools.elf.dynamic import DynamicSection
from elftools.elf.elffile import ELFFile
from elftools.elf.gnuversions import GNUVerNeedSection
from hatchling.builders.hooks.plugin.interface import BuildHookInterface

MACHINES = {"EM_X86_64": "x86_64", "EM_AARCH64": "aarch64"}
MANYLINUX_LIBRARY = re.compile(r"(lib(c|m|dl|rt|pthread|gcc_s)|ld-linux[\w-]*)\.so\.\d")
# The oldest glibc for which installers accept both machines.
MIN_GLIBC_MINOR = 17
MACH_O_MAGIC = b"\xcf\xfa\xed\xfe"
MACH_O_HEADER = struct.Struct("<4xI8xI12x")
MACH_O_MACHINES = {0x01000007: "x86_64", 0x0100000C: "arm64"}
# Where the load commands LC_VERSION_MIN_MACOSX and LC_BUILD_VERSION have the oldest supported macOS.
MACOS_VERSION_OFFSETS = {0x24: 8, 0x32: 12}


def macos_tag(program: bytes) -> str:
    machine, commands = MACH_O_HEADER.unpack_from(program)
    offset = MACH_O_HEADER.size
    for _ in range(commands):
        command, size = struct.unpack_from("<II", program, offset)
        if command in MACOS_VERSION_OFFSETS:
            minor, major = struct.unpack_from("<xBH", program, offset + MACOS_VERSION_OFFSETS[command])
            # Since macOS 11, installers accept only major versions.
            version = f"10_{minor}" if major == 10 else f"{major + (minor > 0)}_0"
            return f"macosx_{version}_{MACH_O_MACHINES[machine]}"
        offset += size
    raise ValueError("the program names no version of macOS; build it with cargo")


def platform_tag(program: Path) -> str:
    """The tag for what the program needs, whichever machine builds the wheel (PEP 600)."""
    with program.open("rb") as file:
        try:
            if file.read(len(MACH_O_MAGIC)) == MACH_O_MAGIC:
                return macos_tag(program.read_bytes())
            elf = ELFFile(file)
            machine = MACHINES[elf["e_machine"]]
        except (ELFError, KeyError, struct.error):
            raise ValueError(f"{program} is no program for Linux or macOS on x86-64 or AArch64; unset FUNK_PROGRAM for the SDK alone") from None
        minor = MIN_GLIBC_MINOR
        for section in elf.iter_sections():
            if isinstance(section, DynamicSection):
                if not all(MANYLINUX_LIBRARY.fullmatch(getattr(tag, "needed")) for tag in section.iter_tags("DT_NEEDED")):
                    return f"linux_{machine}"
            elif isinstance(section, GNUVerNeedSection):
                for name in (version.name for _, versions in section.iter_versions() for version in versions):
                    if match := re.match(r"GLIBC_2\.(\d+)", name.replace("ABI_DT_RELR", "2.36")):
                        minor = max(minor, int(match[1]))
    return f"manylinux_2_{minor}_{machine}"


class AddProgram(BuildHookInterface[Any]):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if "FUNK_PROGRAM" not in os.environ:
            return
        program = Path(os.environ["FUNK_PROGRAM"])
        if not (program.is_absolute() and program.is_file()):
            raise ValueError(f"FUNK_PROGRAM must be the absolute path of a built `funk`, not {program}")
        tag = platform_tag(program)
        found = subprocess.check_output([program, "--version"], text=True).split()[:2]
        if found != ["funk", self.metadata.version]:
            raise ValueError(f"{program} is {' '.join(found)}, not funk {self.metadata.version}; build both from one commit")
        build_data.update(tag=f"py3-none-{tag}", pure_python=False, shared_scripts={str(program): "funk"})
