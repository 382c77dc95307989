//! The program `sim` from the outside: what it prints for other programs, and how it ends.

use std::process::Command;

/// Runs it; what it printed, and its status.
pub(crate) fn sim(arguments: &[&str]) -> (String, Option<i32>) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sim"));
    let output = command.args(arguments).output().unwrap();
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    (
        String::from_utf8_lossy(&text).into_owned(),
        output.status.code(),
    )
}

#[test]
fn wrong_arguments_are_told_apart_from_failures() {
    for arguments in [
        &["run", "--pinned", "--seeds", "0..3"][..],
        &["run", "--seeds", "3..3"],
        &["run", "--drill", "zone-lost"],
        &["run", "--entities", "--brief"],
    ] {
        let (text, status) = sim(arguments);
        assert_eq!(status, Some(2), "{arguments:?}: {text}");
        assert!(text.contains("error"), "{text}");
    }
}
