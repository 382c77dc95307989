"""Checks the other platforms of docs/platforms.md from Linux on x86-64. Without a PART it runs both:

  macos   the program and its libraries pass `cargo check` for Apple silicon without a warning
  arm     builds the program for Linux on Arm; under QEMU, three proxies keep their counts through kills
"""

import os
import shutil
from pathlib import Path

from .arguments import add_parts, parser_of
from .commands import Variables, output, run
from .project import ROOT, SINGLE_BUILD, TARGET, TOOL
from .tools import install_package, locked, provide

MACOS = "aarch64-apple-darwin"
ARM = "aarch64-unknown-linux-gnu"
ARM_LIBRARIES = Path("/usr/aarch64-linux-gnu")
CONDA_RUST = "1.96.0"
BUILD = TARGET / "platforms"


def has_target(target: str, variables: Variables) -> bool:
    return Path(output("rustc", "--print", "target-libdir", "--target", target, cwd=ROOT, env=variables)).is_dir()


def provide_target(target: str) -> dict[str, str]:
    """Takes the target's standard library from conda-forge if micromamba is installed, and otherwise from rustup.

    Returns the variables with which cargo builds for the target.
    """
    variables = SINGLE_BUILD | {"CARGO_TARGET_DIR": str(BUILD)}
    if has_target(target, variables):
        return variables
    if not shutil.which("micromamba"):
        run("rustup", "target", "add", target, cwd=ROOT)
        return variables
    rust = BUILD / "rust"
    with locked("conda"):
        if not any(rust.glob(f"conda-meta/rust-src-{CONDA_RUST}-*")):
            packages = [f"{name}={CONDA_RUST}" for name in ("rust", "rust-src", "rust-std-x86_64-unknown-linux-gnu", f"rust-std-{MACOS}")]
            # The dependencies would add a second C compiler.
            run("micromamba", "create", "--yes", "--quiet", "--no-deps", "--prefix", rust, "--channel", "conda-forge", *packages)
    variables["PATH"] = f"{rust / 'bin'}{os.pathsep}{os.environ['PATH']}"
    if not has_target(target, variables):
        variables.update(RUSTC_BOOTSTRAP="1", CARGO_UNSTABLE_BUILD_STD="std")
    return variables


def macos() -> None:
    # Compiling C and linking need Apple's SDK. So this skips the build scripts of ring and mimalloc, and the C code of blake3.
    variables = provide_target(MACOS) | {"CARGO_FEATURE_NO_NEON": "1", "RUSTFLAGS": "-D warnings"}
    skipped = ["--config", f"target.{MACOS}.ring_core_0_17_14_.rustc-link-lib=[]"]
    skipped += ["--config", f"target.{MACOS}.mimalloc.rustc-env.RUST_MIMALLOC_INCLUDE_DIR=''"]
    flags = ["--quiet", "--locked", "--keep-going", "--target", MACOS, "--package", "funk-cli", "--features", "s3"]
    run("cargo", "check", *flags, *skipped, cwd=ROOT, env=variables)


def arm() -> None:
    provide("aarch64-linux-gnu-gcc", "qemu-aarch64")
    if not (ARM_LIBRARIES / "include/stdio.h").exists():
        install_package("libc6-dev-arm64-cross")
    variables = provide_target(ARM) | {"CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER": "aarch64-linux-gnu-gcc"}
    run("cargo", "build", "--quiet", "--locked", "--target", ARM, "--package", "funk-cli", cwd=ROOT, env=variables)
    # The default processor has pointer authentication, which is slow to emulate.
    run(*TOOL, "programs.emulated", "qemu-aarch64", "-cpu", "neoverse-n1", "-L", ARM_LIBRARIES, BUILD / ARM / "debug/funk", cwd=ROOT)


PARTS = {"macos": macos, "arm": arm}


def main() -> None:
    parser = parser_of(__doc__)
    add_parts(parser, PARTS)
    for part in parser.parse_args().parts:
        PARTS[part]()
        print(f"{part}: ok")


if __name__ == "__main__":
    main()
