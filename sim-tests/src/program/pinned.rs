//! `sim run --pinned`: the seeds that are run every time.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::{Mutex, PoisonError};

use funk_sim::runner::Sweep;
use funk_sim_tests::pinned::{PINNED, Pin, PinError};
use serde_json::json;

use super::{keep_panics_of_nodes_quiet, me, progress, run_nodes_on_this_thread};
use crate::Done;

/// The result of each seed.
type Ran = Vec<(Pin, Result<(), PinError>)>;

pub(super) fn run(jobs: NonZeroUsize, is_json: bool) -> Done {
    keep_panics_of_nodes_quiet();
    let ran = run_all(jobs);
    let failed = ran.iter().filter(|(_, result)| result.is_err()).count();
    if is_json {
        print_json(&ran);
    } else {
        print_text(&ran, failed);
    }
    Ok(failed == 0)
}

/// All of them, in their order.
fn run_all(jobs: NonZeroUsize) -> Ran {
    let ran = Mutex::new(BTreeMap::new());
    let bar = progress(
        Some(PINNED.len() as u64),
        "{bar:30} {pos}/{len} pinned seeds, {eta} left",
    );
    let sweep = Sweep::new(0..PINNED.len() as u64).threads(jobs.get());
    sweep.each(|at| {
        run_nodes_on_this_thread();
        let pin = PINNED[at as usize];
        let result = pin.run();
        let held = result.is_ok();
        let mut ran = ran.lock().unwrap_or_else(PoisonError::into_inner);
        ran.insert(at, (pin, result));
        bar.inc(1);
        held
    });
    bar.finish_and_clear();
    let ran = ran.into_inner().unwrap_or_else(PoisonError::into_inner);
    ran.into_values().collect()
}

fn print_text(ran: &Ran, failed: usize) {
    for (pin, result) in ran {
        match result {
            Ok(()) => println!("{pin} held: {}", pin.why),
            Err(what) => {
                println!("{pin} FAILED {what}\n    {} {}", me(), pin.replay());
                println!("    pinned because: {}", pin.why);
            }
        }
    }
    println!("{} pinned seeds held, {failed} failed", ran.len() - failed);
}

fn print_json(ran: &Ran) {
    let list: Vec<_> = ran
        .iter()
        .map(|(pin, result)| {
            let (reaches, violation) = match result {
                Ok(()) => (Some(true), None),
                Err(PinError::NotReached(_)) => (Some(false), None),
                Err(PinError::Violation(violation)) => (None, Some(violation)),
            };
            json!({
                "pin": pin.to_string(),
                "seed": pin.seed,
                "why": pin.why,
                "should_reach": pin.reaches,
                "reaches": reaches,
                "failure": violation,
                "replay": format!("{} {}", me(), pin.replay()),
            })
        })
        .collect();
    println!("{:#}", json!({ "pinned": list }));
}
