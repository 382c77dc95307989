//! Faults as lists.

use std::time::Duration;

use funk_sim::Faults;

use crate::common::name;

#[test]
fn a_printed_list_parses_to_the_same_faults() {
    let nodes = ["n1", "n2", "n3"].map(name);
    for seed in 0..100 {
        let faults = Faults::random(seed, &nodes, Duration::from_secs(20));
        assert!(!faults.list.is_empty());
        assert_eq!(faults.to_string().parse(), Ok(faults));
    }
    let others = "move at after-commit route POST /a/{b} #12 for 5ms; clock n1 at 0ms by 7ms; full-disk n1,n2 at 1ms for 2ms; join n4 at 3ms; cut n2,n1 at 1ms for 2ms";
    assert_eq!(others.parse::<Faults>().unwrap().to_string(), others);
    for text in [
        "split at moment a #1 for 1ms",
        "kill at moment a #0 for 1ms",
        "kill at #1 for 1ms",
        "clock n1 at 1ms for 1ms",
        "kill n1",
        "cut n1 at 1ms for 1ms",
        "join n4 at 1ms for 1ms",
        "burn n1 at 1ms for 1ms",
        "kill n1 at 1s for 1ms",
        "kill at 1ms",
    ] {
        assert!(text.parse::<Faults>().is_err(), "{text}");
    }
}

#[test]
fn shrinking_keeps_only_the_faults_that_matter() {
    let faults = Faults::random(1, &[name("n1")], Duration::from_secs(30));
    let needed = [faults.list[3].clone(), faults.list[11].clone()];
    let shrunk = faults.shrink(|fewer| needed.iter().all(|fault| fewer.list.contains(fault)));
    assert_eq!(shrunk.list, needed);
}
