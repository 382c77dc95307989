//! Places the functions of `hot-functions.txt` side by side in optimised builds on Linux.
//!
//! A proxied request runs hundreds of functions, each of which would otherwise be on a page of its own. The list affects only speed:
//! a name that matches nothing is ignored.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

const HOT_FUNCTIONS: &str = include_str!("hot-functions.txt");

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=hot-functions.txt");
    if env::var("PROFILE")? != "release" || env::var("CARGO_CFG_TARGET_OS")? != "linux" {
        return Ok(());
    }
    let names = HOT_FUNCTIONS.lines().filter(|line| !line.starts_with('#'));
    let sections: Vec<_> = names.map(|name| format!("*(.text.{name})\n")).collect();
    let sections = sections.concat();
    let folder = PathBuf::from(env::var("OUT_DIR")?);
    let script = folder.join("hot.ld");
    let text = format!("SECTIONS {{ .text.hot : {{\n{sections}}} }} INSERT BEFORE .text;\n");
    fs::write(&script, text)?;
    let argument = format!("-T{}", script.display());
    if linker_accepts(&argument, &folder)? {
        println!("cargo::rustc-link-arg-bins={argument}");
    }
    Ok(())
}

/// Links an empty program with the argument. Lld and GNU ld accept the script, but gold, for example, does not.
fn linker_accepts(argument: &str, folder: &Path) -> Result<bool, Box<dyn Error>> {
    let source = folder.join("empty.rs");
    fs::write(&source, "fn main() {}")?;
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS")?;
    let linked = Command::new(env::var("RUSTC")?)
        .args(["--target", &env::var("TARGET")?, "--out-dir"])
        .args([folder, &source])
        .args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .args(flags.split_terminator('\x1f'))
        .arg(format!("-Clink-arg={argument}"))
        .output()?;
    Ok(linked.status.success())
}
