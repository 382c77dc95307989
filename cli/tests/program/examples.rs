//! The examples work, and the one that the documentation shows is the one that is compiled, and short.

use std::process::Command;

use funk_harness::process::built;

use crate::common::Scratch;

const EXAMPLE: &str = include_str!("../../examples/shortest.rs");
const SERVICES_AND_CALLS: &str = include_str!("../../../docs/building/services-and-calls.md");

#[test]
fn the_documentation_shows_the_example_as_it_is() {
    assert!(
        SERVICES_AND_CALLS.contains(&format!("```rust\n{EXAMPLE}```\n")),
        "copy cli/examples/shortest.rs into docs/building/services-and-calls.md"
    );
    assert!(EXAMPLE.lines().count() < 40);
}

/// What an example prints, run in this folder.
fn run(name: &str, scratch: &Scratch) -> String {
    let example = built("examples").join(name);
    assert!(
        example.exists(),
        "{} is not built: run `cargo build --examples` first",
        example.display()
    );
    let mut command = Command::new(example);
    command.env("XDG_DATA_HOME", scratch.join("data"));
    command.current_dir(scratch.join(""));
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn typed_counters_are_there_again_at_the_next_start() {
    let scratch = Scratch::new("counter");
    assert_eq!(run("counter", &scratch), "3 apples\n");
    assert_eq!(run("counter", &scratch), "6 apples\n");
}

#[test]
fn the_flags_of_a_node_fit_beside_those_of_a_program() {
    let mut example = Command::new(built("examples").join("configured"));
    assert!(example.arg("--help").output().unwrap().status.success());
}

#[test]
fn the_example_answers() {
    let text = run("shortest", &Scratch::new("shortest"));
    assert!(
        text.starts_with("hello world, from the owner of shard "),
        "{text}"
    );
}
