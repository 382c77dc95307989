//! The facade as its users see it, and the tests that the README and the tutorial show.
#![allow(clippy::disallowed_methods, reason = "the tests watch from outside")]

mod aimed_faults;
mod handlers;
mod manual;
mod overload;
mod panics;
mod planted_bugs;
mod planted_in_core;
mod process;
mod replicated;
mod reports;
mod service_verdicts;
mod simulated_time;
mod simulation;
mod verdicts;
// With `test = true` in the manifest, cargo would no longer build the programs.
#[path = "../../examples/invoices/main.rs"]
#[allow(dead_code, reason = "its `main`")]
mod invoices;
#[path = "../../examples/shop.rs"]
#[allow(dead_code, reason = "its `main`")]
mod shop;
#[path = "../../examples/tutorial.rs"]
#[allow(dead_code, reason = "its `main`")]
mod tutorial;

#[test]
fn the_readme_shows_the_shop_as_it_is() {
    let program = include_str!("../../examples/shop.rs");
    let is_shown = include_str!("../../../README.md").contains(&format!("```rust\n{program}```\n"));
    assert!(is_shown, "copy cluster/examples/shop.rs into README.md");
    assert!(program.lines().count() < 45);
}

#[test]
fn the_manual_shows_the_whole_test_of_the_invoices_and_it_is_short() {
    let test = include_str!("../../examples/invoices/simulation.rs");
    let page = include_str!("../../../docs/building/simulating-services.md");
    assert!(
        page.contains(&format!("```rust\n{test}```\n")),
        "copy cluster/examples/invoices/simulation.rs into that page"
    );
    assert!(test.lines().count() <= 60);
}

#[test]
fn the_tutorial_shows_only_code_that_is_compiled() {
    let program = include_str!("../../examples/tutorial.rs");
    let blocks = include_str!("../../../docs/learning/tutorial.md")
        .split("```rust\n")
        .skip(1);
    let blocks: Vec<_> = blocks
        .map(|block| block.split_once("```").unwrap().0)
        .collect();
    assert_eq!(
        blocks.join("\n"),
        program,
        "the blocks of docs/learning/tutorial.md, joined, are cluster/examples/tutorial.rs"
    );
}

#[test]
fn the_tutorial_has_a_short_simulation_test_and_the_profile_of_the_warning() {
    let tutorial = include_str!("../../../docs/learning/tutorial.md");
    let block = |start: &str| {
        let rest = &tutorial[tutorial.find(start).unwrap()..];
        rest.split_once("```").unwrap().0
    };
    assert!(block("#[test]\nfn a_seat_is_reserved").lines().count() <= 20);
    let warning = include_str!("../../../transport-sim/src/profile.rs");
    assert!(warning.contains(&format!("{}\"#;", block("[profile."))));
}
