//! Numbers that the environment may set: seeds, and the long forms of tests that are short by default.

use std::fmt::Display;
use std::str::FromStr;

/// The variable's number, or the usual one.
pub fn number<T: FromStr + Display>(variable: &str, usual: T) -> T {
    match std::env::var(variable) {
        Ok(text) => text.parse().unwrap_or_else(|_| {
            panic!("{variable} is no number, as for example {usual}: {text:?}")
        }),
        Err(_) => usual,
    }
}

/// The seed of a test's random choices. It is fixed, so that the result depends only on the code, unless `FUNK_FIRST_SEED` is set.
pub fn seed() -> u64 {
    let seed = number("FUNK_FIRST_SEED", 1);
    println!("FUNK_FIRST_SEED={seed} repeats the random choices of this test");
    seed
}
