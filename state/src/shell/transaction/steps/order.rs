//! The rows with the order of a job's outcomes (rule W30).

use super::error_rows::ROWS_PER_COMMIT;
use super::{Steps, json, parse};
use crate::engine::jobs::order::Order;
use crate::format::record::State;
use crate::format::steps::{ORDER, StoredError, error_rows_of, map_of, order_row, order_rows};
use crate::shell::transaction::attempt::Attempt;
use crate::types::error::Error;
use crate::types::items::Items;
use crate::types::limits::MAX_STEPS;

impl Steps<'_> {
    /// Reads the order of earlier attempts, without the errors that were deleted or never stored. A row that cannot be read counts as empty.
    pub(super) async fn load_order(&self, attempt: &Attempt) -> Result<(), Error> {
        let (job, prefix) = (&attempt.name, order_rows(attempt.failure.is_some()));
        let (map, all) = (map_of(job), Items::prefix(ORDER));
        let rows = self.view().items(&map, &all, MAX_STEPS).await?;
        let (mut outcomes, mut last) = (Vec::new(), None);
        for (item, row) in &rows {
            let number = str::from_utf8(item).ok();
            let number = number.and_then(|item| item.strip_prefix(prefix));
            let Some(number) = number.and_then(|hex| u32::from_str_radix(hex, 16).ok()) else {
                continue;
            };
            let items: Vec<String> = State::of_row(row).and_then(parse).unwrap_or_default();
            for item in &items {
                let is_error = error_rows_of(item.as_bytes()).is_some();
                if !is_error || self.get(job, item).await?.is_some() {
                    outcomes.push(item.clone());
                }
            }
            last = Some((number, items));
        }
        let mut order = Order::load(outcomes, last, rows.len());
        if rows.is_empty() && attempt.failure.is_none() {
            for (_, item) in self.timed_errors(&map).await? {
                order.adopt(item);
            }
        }
        attempt.update(|state| state.order = order);
        Ok(())
    }

    /// The errors that have a time in place of a turn, oldest first. A single one needs no order.
    async fn timed_errors(&self, map: &str) -> Result<Vec<(f64, String)>, Error> {
        let (mut errors, all) = (Vec::new(), Items::prefix("error/"));
        for (item, row) in self.view().items(map, &all, ROWS_PER_COMMIT).await? {
            let error = State::of_row(&row).and_then(parse::<StoredError>);
            let time = error.ok().and_then(|error| error.time());
            errors.extend(time.map(|time| (time, String::from_utf8_lossy(&item).into_owned())));
        }
        errors.sort_by(|first, second| first.0.total_cmp(&second.0));
        Ok(if errors.len() > 1 { errors } else { Vec::new() })
    }

    /// Call it in each transaction that stores an outcome.
    pub(super) fn store_order(&mut self, attempt: &Attempt) -> Result<(), Error> {
        for row in attempt.update(|state| state.order.take_changes()) {
            let item = order_row(attempt.failure.is_some(), row.number);
            if let Some(exists) = row.exists {
                let map = map_of(&attempt.name);
                self.view().note_existence(&map, item.as_bytes(), exists);
            }
            self.put(&attempt.name, &item, json(&row.items))?;
        }
        Ok(())
    }
}
