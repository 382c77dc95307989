//! The warning about a build that is not optimised.

use std::io::Write;
use std::sync::Once;

const WARNING: &str = r#"warning: funk-sim is not optimised, so simulations are slow. Add this to the Cargo.toml of your workspace:

[profile.test]
lto = "off"

[profile.test.package]
"*" = { debug = false, debug-assertions = false, overflow-checks = false, incremental = false, codegen-units = 1 }
bytes.opt-level = 2
funk.opt-level = 2
funk-sim.opt-level = 2
redb.opt-level = 2
tokio.opt-level = 2
tracing.opt-level = 2
tracing-core.opt-level = 2
turmoil.opt-level = 2
"#;

/// Warns once in a process. This crate's level stands for those of the others, which it cannot see.
pub(crate) fn warn_if_not_optimised() {
    static ONCE: Once = Once::new();
    if matches!(env!("FUNK_SIM_OPT_LEVEL"), "0") {
        // Not `eprintln`, which the test harness hides if the test passes.
        ONCE.call_once(|| drop(writeln!(std::io::stderr(), "\n{WARNING}")));
    }
}
