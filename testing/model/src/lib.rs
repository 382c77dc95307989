//! Models of leases and of fences, small enough that a checker visits all their states.
//!
//! `docs/internals/model.md` says what they prove, within which bounds, and what they assume.

pub mod fences;
pub mod leases;
mod search;

pub use search::{Counterexample, Report};

/// Declares the deliberate faults of a model, each with its name in `mutants.rs` and the bounds within which it shows.
macro_rules! declare_faults {
    ($($name:ident = $text:literal in $bounds:path,)*) => {
        /// A deliberate fault of the real code, as this model expresses it.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Fault {
            $(#[doc = $text] $name,)*
        }

        impl Fault {
            /// All that the model expresses.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Its name in `.ci/mutants.txt`.
            pub fn name(self) -> &'static str {
                [$($text,)*][self as usize]
            }

            /// Searches the rules with this fault for a counterexample.
            pub fn search(self) -> $crate::Report {
                match self {
                    $(Self::$name => $bounds.search(Some(self)),)*
                }
            }
        }
    };
}
use declare_faults;
