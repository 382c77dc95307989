"""The program and the library's tests of the first release, as examples of what users have written since."""

from pathlib import Path

from ..folders import copy_into, scratch_folder, write_files
from ..project import RELEASES, export_commit
from .stage import replace

PROGRAM = """\
[package]
name = "released-program"
version = "0.0.0"
edition = "2024"
publish = false

[[bin]]
name = "funk"
path = "src/main.rs"

[dependencies]
bytes = "1"
clap = { version = "4.5", features = ["derive"] }
funk-core = "0.1.0"
funk-quic = "0.1.0"
indicatif = "0.18"
rand = { version = "0.10", default-features = false, features = ["std", "thread_rng"] }
rand_chacha = { version = "0.10", default-features = false }
serde = { version = "1", features = ["derive"] }
serde_json = "1"
thiserror = "2"
tokio = { version = "1", features = ["rt-multi-thread", "sync", "time", "macros", "signal"] }
tracing = "0.1"
tracing-subscriber = { version = "0.3", features = ["env-filter"] }

[dev-dependencies]
funk-history = "0.1.0"

[target.'cfg(unix)'.dev-dependencies]
rustix = { version = "1.1", features = ["process"] }
"""
LIBRARY = """\
[package]
name = "released-library-tests"
version = "0.0.0"
edition = "2024"
publish = false

[dependencies]
bytes = { version = "1", features = ["serde"] }
funk-core = "0.1.0"
funk-quic = "0.1.0"
futures-util = "0.3"
postcard = { version = "1", features = ["use-std"] }
proptest = { version = "1", default-features = false, features = ["std"] }
quinn = { version = "0.11", default-features = false, features = ["runtime-tokio", "rustls-ring"] }
quinn-proto = "0.11"
rand = { version = "0.10", default-features = false, features = ["std", "thread_rng"] }
rand_chacha = { version = "0.10", default-features = false }
rcgen = { version = "0.14", default-features = false, features = ["ring", "pem", "crypto", "x509-parser"] }
rustls = { version = "0.23", default-features = false, features = ["ring", "std"] }
serde = { version = "1", features = ["derive"] }
tokio = { version = "1", features = ["full", "test-util"] }
tracing = "0.1"
tracing-subscriber = { version = "0.3", features = ["env-filter"] }
"""
# Such old code need not be up to date in style.
LINTS = '\n[lints.rust]\nwarnings = "allow"\n'
LAST_EVENT = '        Event::Stopping => ("stopping", json!({})),\n'
OTHER_EVENTS = '        // The only enum that grows.\n        _ => ("other", json!({})),\n'


def write_crates(folder: Path) -> None:
    """Writes the crates `program` and `library`. The only change of their code is a `_` arm where the program matches on `Event`."""
    with scratch_folder() as release:
        export_commit(RELEASES[0], release)
        # A test of the program includes the README.
        copy_into(folder, [release / "README.md"])
        copy_into(folder / "program", [release / "cli/src", release / "cli/examples", release / "cli/tests"])
        copy_into(folder / "library", [release / "core/tests", release / "transport-quic/tests"])
    write_files(folder, {"program/Cargo.toml": PROGRAM + LINTS, "library/Cargo.toml": LIBRARY + LINTS, "library/src/lib.rs": ""})
    replace(folder / "program/src/node/lines.rs", LAST_EVENT, LAST_EVENT + OTHER_EVENTS)
