//! Prints the counterexample for a deliberate fault, searches one configuration, or replays a seed beside the model.
//!
//! ```text
//! cargo run -p funk-model --example explore -- grant-of-old-term
//! cargo run -p funk-model --example explore -- three-terms
//! cargo run -p funk-model --example explore -- 17
//! ```

use std::process::ExitCode;

use funk_model::{Report, fences, leases};

type Search = Box<dyn Fn() -> Report>;

fn searches() -> Vec<(&'static str, Search)> {
    let mut all: Vec<(&str, Search)> = Vec::new();
    for bounds in leases::bounds::SMALL.iter().chain(leases::bounds::LARGE) {
        all.push((bounds.name, Box::new(|| bounds.search(None))));
    }
    for bounds in fences::SMALL.iter().chain(fences::LARGE) {
        all.push((bounds.name, Box::new(|| bounds.search(None))));
    }
    for fault in leases::Fault::ALL {
        all.push((fault.name(), Box::new(|| fault.search())));
    }
    for fault in fences::Fault::ALL {
        all.push((fault.name(), Box::new(|| fault.search())));
    }
    all
}

fn main() -> ExitCode {
    let (asked, searches) = (std::env::args().nth(1).unwrap_or_default(), searches());
    if let Ok(seed) = asked.parse() {
        let Err(failure) = leases::trace::follow(seed, true) else {
            println!("seed {seed}: the engine follows the model");
            return ExitCode::SUCCESS;
        };
        println!("{}", failure.violation);
        return ExitCode::FAILURE;
    }
    let Some((_, search)) = searches.iter().find(|(name, _)| *name == asked) else {
        let names = Vec::from_iter(searches.iter().map(|(name, _)| *name));
        eprintln!(
            "name a seed, a configuration or a deliberate fault: {}",
            names.join(", ")
        );
        return ExitCode::from(2);
    };
    println!("{}", search());
    ExitCode::SUCCESS
}
