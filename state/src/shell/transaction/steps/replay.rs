//! Reads the outcomes of earlier attempts in pages (rule W11).

use super::{Steps, parse};
use crate::format::keys::successor;
use crate::format::record::State;
use crate::format::steps::{BEGUN, Deadline, map_of};
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::attempt::Attempt;
use crate::types::error::Error;

use funk::internal::lock;

/// A page ends with the read in which its rows reach this size.
const PAGE_BYTES: usize = 256 << 10;

/// Outcomes that can no longer change.
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub struct Outcomes<T> {
    /// In order of their items: `event/NAME NUMBER`, `signal/NAME`, `step/NAME`, and an empty `wait/NAME` for a wait that has timed out.
    pub rows: Vec<(String, T)>,
    /// Whether to ask for another page.
    pub has_more: bool,
}

impl Steps<'_> {
    /// The attempt's next page. A row that cannot be read is left out, so that only its own step fails.
    pub(crate) async fn next_outcomes(&self, attempt: &Attempt) -> Result<Outcomes<State>, Error> {
        self.check_current(attempt)?;
        if attempt.read(|state| state.order.is_unread()) {
            self.load_order(attempt).await?;
        }
        let unread = lock(&attempt.stored).unread.clone();
        let (found, is_full) = match unread {
            Some(from) => {
                self.view()
                    .page(&map_of(&attempt.name), &from, PAGE_BYTES)
                    .await?
            }
            None => Default::default(),
        };
        let mut stored = lock(&attempt.stored);
        stored.unread = found
            .last()
            .filter(|_| is_full)
            .map(|(item, _)| successor(item));
        let mut rows = Vec::with_capacity(found.len());
        for (item, row) in found {
            stored.add(&item);
            stored.has_earlier_marks |= item.starts_with(BEGUN.as_bytes());
            let (Ok(item), Ok(mut value)) = (str::from_utf8(&item), State::of_row(&row)) else {
                continue;
            };
            let is_final = match item.split_once('/') {
                Some(("event" | "signal", _)) => true,
                Some(("step", _)) => {
                    !stored.follows_errors(item) && !mutated(Mutant::StepRunsAgain)
                }
                Some(("wait", _)) => {
                    let deadline = parse::<Deadline>(value.clone());
                    value.data.clear();
                    deadline.is_ok_and(|deadline| deadline.timed_out)
                }
                _ => false,
            };
            if is_final && !stored.withholds(item) {
                rows.push((item.to_owned(), value));
            }
        }
        let has_more = stored.reserve_page();
        Ok(Outcomes { rows, has_more })
    }
}
