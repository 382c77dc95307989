//! Decides what a handler reads next when its kinds have changed, and counts its gaps (rules H13 and H14).

use super::positions::StoredReader;
use crate::format::feed::control::{Coverage, PartialScan};
use crate::mutants::{Mutant, mutated};
use crate::types::feed::position::{Position, Progress};
use crate::types::feed::{Filter, Gap, Page, Start};

/// One gap may follow an outage. A second shows that the handler cannot keep up.
const REPORTED_GAPS: u32 = 2;
/// A handler's gaps are forgotten when it is up to date, and the last one is this old.
const GAP_RETENTION_MS: u64 = 600_000;

impl Coverage {
    pub(super) fn has_repeated_gaps(&self) -> bool {
        self.gaps >= REPORTED_GAPS && !mutated(Mutant::RepeatedGapsUnreported)
    }
}

/// An empty list stands for all kinds.
fn includes(outer: &[String], inner: &[String]) -> bool {
    outer.is_empty() || (!inner.is_empty() && inner.iter().all(|kind| outer.contains(kind)))
}

fn is_scan(position: &Position) -> bool {
    matches!(position.progress, Progress::Scan(_))
}

/// A handler's next read.
pub(super) struct Plan {
    pub(super) start: Start,
    pub(super) filter: Filter,
    /// The kinds that a scan leaves out.
    complete_kinds: Vec<String>,
    coverage: Coverage,
}

impl Plan {
    /// `filter` and `first` are what the handler declares now.
    pub(super) fn new(stored: Option<&StoredReader>, filter: &Filter, first: &Start) -> Self {
        let mut plan = Self {
            start: first.clone(),
            filter: filter.clone(),
            complete_kinds: Vec::new(),
            coverage: Coverage {
                kinds: filter.kinds.clone(),
                ..Coverage::default()
            },
        };
        let Some(StoredReader { position, coverage }) = stored else {
            return plan;
        };
        plan.start = Start::After(position.clone());
        let Some(old) = coverage else {
            return plan;
        };
        (plan.coverage.gaps, plan.coverage.last_gap_ms) = (old.gaps, old.last_gap_ms);
        plan.coverage.has_dropped_kind =
            old.has_dropped_kind || !includes(&filter.kinds, &old.kinds);
        if let Some(scan) = old
            .partial_scan
            .as_ref()
            .filter(|scan| scan.position == *position)
        {
            plan.complete_kinds = scan.complete_kinds.clone();
        }
        let has_gained = !includes(&old.kinds, &filter.kinds);
        if has_gained && *first == Start::State && !mutated(Mutant::GainedKindNotScanned) {
            if old.has_dropped_kind && !mutated(Mutant::RegainedKindNotReset) {
                plan.start = Start::State;
                return plan;
            }
            if !is_scan(position) {
                plan.complete_kinds = old.kinds.clone();
            }
            plan.start = Start::After(Position::before_scan(position.point));
        }
        // A filter cannot exclude kinds, so a handler of all kinds scans them all.
        if !filter.kinds.is_empty() {
            plan.filter
                .kinds
                .retain(|kind| !plan.complete_kinds.contains(kind));
            if plan.filter.kinds.is_empty() {
                // It has dropped the kinds that it was scanning.
                (plan.start, plan.filter) = (Start::After(position.point.into()), filter.clone());
            }
        }
        plan
    }

    /// What to store once the handler has this page.
    pub(super) fn after(self, page: &Page, now_ms: u64) -> StoredReader {
        let mut coverage = self.coverage;
        if page.is_reset {
            coverage.has_dropped_kind = false;
        } else if is_scan(&page.position) && !self.complete_kinds.is_empty() {
            coverage.partial_scan = Some(PartialScan {
                position: page.position.clone(),
                complete_kinds: self.complete_kinds,
            });
        }
        if page.gap == Some(Gap::Trimmed) {
            (coverage.gaps, coverage.last_gap_ms) = (coverage.gaps.saturating_add(1), now_ms);
        } else if page.is_current && now_ms.abs_diff(coverage.last_gap_ms) >= GAP_RETENTION_MS {
            (coverage.gaps, coverage.last_gap_ms) = (0, 0);
        }
        StoredReader {
            position: page.position.clone(),
            coverage: Some(coverage),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::feed::position::Point;

    const POINT: Point = Point {
        timeline: 1,
        offset: 2,
        sum: 3,
    };

    fn plan(stored: &StoredReader, kinds: &str, first: &Start) -> Plan {
        let kinds = kinds.split_whitespace().map(str::to_owned).collect();
        Plan::new(Some(stored), &Filter { kinds, key: None }, first)
    }

    /// Whether the handler scans next, and which kinds it reads.
    fn next(stored: &StoredReader, kinds: &str) -> (bool, String) {
        let plan = plan(stored, kinds, &Start::State);
        let scans = matches!(&plan.start, Start::After(position) if is_scan(position));
        (scans, plan.filter.kinds.join(" "))
    }

    fn advance(stored: &StoredReader, kinds: &str, position: Position) -> StoredReader {
        let page = Page {
            changes: Vec::new(),
            position,
            is_reset: false,
            is_current: false,
            gap: None,
            epoch: funk::Epoch(1),
        };
        plan(stored, kinds, &Start::State).after(&page, 0)
    }

    #[test]
    fn a_scan_covers_the_kinds_whose_state_the_handler_lacks() {
        let released = StoredReader {
            position: POINT.into(),
            coverage: None,
        };
        assert_eq!(next(&released, "a b"), (false, "a b".into()));
        let of_a = advance(&released, "a", POINT.into());
        assert_eq!(next(&of_a, "b a"), (true, "b".into()));
        assert_eq!(next(&of_a, ""), (true, "".into()));
        assert_eq!(
            plan(&of_a, "a b", &Start::Oldest).start,
            Start::After(POINT.into())
        );

        let mut scanning = advance(&of_a, "a b", Position::before_scan(POINT));
        assert_eq!(next(&scanning, "a b"), (true, "b".into()));
        assert_eq!(next(&scanning, "a b c"), (true, "b c".into()));
        assert_eq!(next(&scanning, "a"), (false, "a".into()));
        let scanned = advance(&scanning, "a b", POINT.into());
        assert_eq!(next(&scanned, "b a"), (false, "b a".into()));
        // Release 0.1.3 has stored a position without kinds.
        scanning.position.point.offset += 1;
        assert_eq!(next(&scanning, "a b"), (true, "a b".into()));
    }
}
