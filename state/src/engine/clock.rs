//! What time it is according to the majority of the nodes (rule E20). All values are milliseconds, relative to one local clock.

/// A wall clock that is further than this from the estimate is not used. Twice this leaves room within the 30 s of rule E6.
pub(crate) const TOLERANCE_MS: u64 = 10_000;

/// What one node has reported.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    pub(crate) wall: i64,
    pub(crate) estimate: Option<i64>,
}

pub(crate) fn agree(a: i64, b: i64) -> bool {
    a.abs_diff(b) <= TOLERANCE_MS
}

/// Whether most of the `panel` nodes have shown a clock that agrees with `time`.
pub(crate) fn is_confirmed(time: i64, readings: &[Reading], panel: usize) -> bool {
    readings
        .iter()
        .filter(|reading| agree(reading.wall, time))
        .count()
        > panel / 2
}

/// The next estimate, from the readings of some of the `panel` nodes. It moves only as far as a majority is ahead or behind.
pub(crate) fn next_estimate(
    previous: Option<i64>,
    readings: &[Reading],
    panel: usize,
) -> Option<i64> {
    let mut walls: Vec<i64> = readings.iter().map(|reading| reading.wall).collect();
    let mut estimates: Vec<i64> = readings
        .iter()
        .filter_map(|reading| reading.estimate)
        .collect();
    walls.sort_unstable();
    estimates.sort_unstable();
    // In a tie the earlier time wins: a late timer does less harm than an early one.
    let median = |sorted: &[i64]| sorted.get(sorted.len().checked_sub(1)? / 2).copied();
    let start = previous.or(median(&estimates)).or(median(&walls))?;
    Some(
        match walls.iter().rev().nth(panel / 2).zip(walls.get(panel / 2)) {
            Some((&at_least, &at_most)) => start.max(at_least).min(at_most),
            None => start,
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    fn readings(walls: &[i64]) -> Vec<Reading> {
        walls
            .iter()
            .map(|&wall| Reading {
                wall,
                estimate: None,
            })
            .collect()
    }

    #[test]
    fn e20_only_a_majority_moves_the_estimate() {
        // Each node is right, ahead, behind or silent.
        for (panel, case) in
            (1..=5).flat_map(|panel| (0..1_usize << (2 * panel)).map(move |case| (panel, case)))
        {
            let wall = |node| [Some(0), Some(HOUR), Some(-HOUR), None][(case >> (2 * node)) & 3];
            let walls: Vec<i64> = (0..panel).filter_map(wall).collect();
            let has_majority =
                |time: &i64| 2 * walls.iter().filter(|wall| *wall == time).count() > panel;
            let expected = [HOUR, -HOUR].into_iter().find(has_majority).or(Some(0));
            assert_eq!(
                next_estimate(Some(0), &readings(&walls), panel),
                expected,
                "{walls:?} of {panel}"
            );
        }
    }

    #[test]
    fn e20_without_a_majority_a_new_node_adopts_the_estimate_of_a_peer() {
        let mut two = readings(&[-HOUR, 0]);
        assert_eq!(next_estimate(None, &two, 3), Some(-HOUR));
        two[1].estimate = Some(0);
        assert_eq!(next_estimate(None, &two, 3), Some(0));
    }
}
