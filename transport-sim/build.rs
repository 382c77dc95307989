//! Tells the crate its optimisation level, which no `cfg` reveals.

fn main() {
    let level = std::env::var("OPT_LEVEL").expect("cargo sets it");
    println!("cargo::rustc-env=FUNK_SIM_OPT_LEVEL={level}");
    println!("cargo::rerun-if-changed=build.rs");
}
