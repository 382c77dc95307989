"""The tags of wheels for macOS. test_quickstart.py checks the one for Linux."""

import runpy
import struct
from pathlib import Path

import pytest

platform_tag = runpy.run_path(str(Path(__file__).parents[1] / "hatch_build.py"))["platform_tag"]
ARM64, X86_64, POWERPC = 0x0100000C, 0x01000007, 0x01000012
BUILD_VERSION_11_0 = (0x32, 24, 1, 0x0B0000, 0x0F0000, 0)


def mach_o(folder: Path, machine: int, version_command: tuple[int, ...]) -> Path:
    header = (0xFEEDFACF, machine, 0, 2, 2, 24 + 4 * len(version_command), 0, 0)
    uuid_command = (0x1B, 24, 0, 0, 0, 0)
    path = folder / "funk"
    path.write_bytes(b"".join(struct.pack("<I", word) for word in header + uuid_command + version_command))
    return path


@pytest.mark.parametrize(
    ("machine", "command", "tag"),
    [
        (ARM64, BUILD_VERSION_11_0, "macosx_11_0_arm64"),
        (ARM64, (0x32, 24, 1, 0x0D0300, 0x0F0000, 0), "macosx_14_0_arm64"),
        (X86_64, (0x24, 16, 0x0A0C00, 0x0F0000), "macosx_10_12_x86_64"),
    ],
)
def test_the_tag_admits_no_macos_that_is_too_old(tmp_path: Path, machine: int, command: tuple[int, ...], tag: str) -> None:
    assert platform_tag(mach_o(tmp_path, machine, command)) == tag


@pytest.mark.parametrize(("machine", "command"), [(POWERPC, BUILD_VERSION_11_0), (ARM64, ())])
def test_a_foreign_or_truncated_program_is_rejected(tmp_path: Path, machine: int, command: tuple[int, ...]) -> None:
    with pytest.raises(ValueError, match="unset FUNK_PROGRAM"):
        platform_tag(mach_o(tmp_path, machine, command))
