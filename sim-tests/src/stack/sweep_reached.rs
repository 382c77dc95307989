//! Situations that a sweep must reach: what no seed meets, no seed tests.

use crate::tally::Tally;

/// So many seeds reach everything in [`OFTEN`].
pub const ENOUGH: u64 = 300;
/// So many seeds reach everything in [`RARELY`] too.
pub const PLENTY: u64 = 2_000;

/// What [`ENOUGH`] seeds reach.
pub const OFTEN: &[&str] = &[
    "maps proposed",
    "maps committed",
    "maps superseded",
    "leader changes",
    "leader changed before a proposal committed",
    "leader changed before the first ack",
    "leader changed between acks",
    "leader changed between the last ack and the commit",
    "leader changed after the commit",
    "faults before a proposal committed",
    "faults before the first ack",
    "faults between acks",
    "faults between the last ack and the commit",
    "faults after the commit",
    "leases lapsed while serving",
    "excused nodes",
    "snapshots installed",
    "torn ends cut off at a start",
    "power ended in the middle of a write",
    "nodes stopped by a failed fsync",
    "nodes stopped by a full disk",
    "slow disks",
    "damaged stores refused",
    "power ended at a disk that lied",
    "disks set back",
    "guarded writes accepted",
    "guarded writes rejected by token",
    "keys found linearizable",
    "graceful restarts",
    "single links cut",
    "settled clusters checked",
    "settled clusters that lost a node",
    "machines lost during a restart",
    "machines replaced",
    "nodes added",
    "nodes removed",
    "old machines back after a recovery",
    "links between followers cut",
    "slow links",
    "recoveries with a majority",
    "lagging voters that were needed",
    "slow nodes that gave up their shards",
    "sick clusters that lost a healthy node",
    "sick nodes that recovered",
    "members that only a gateway reached",
    "failovers that a gateway followed",
];

/// What takes [`PLENTY`] seeds.
pub const RARELY: &[&str] = &["snapshots installed during a change"];

/// What [`ENOUGH`] seeds with entities reach.
pub const WITH_ENTITIES: &[&str] = &[
    "entity changes checked",
    "entity changes discarded and made again",
    "entity collections compared with their model",
    "entity entries received by subscribers",
    "entity jobs resumed",
    "entity messages handled",
    "entity cycles detected",
    "entity handlers that panicked",
    "entity replies dropped by the budget",
    "entity replies over HTTP",
    "entity replies replayed",
    "entity replies to nested calls",
    "entity replies to typed messages",
    "entity replies withheld from other callers",
    "entity requests left in doubt",
    "entity timers fired",
    "entity disks nearly filled",
    "entity stores migrated",
    "entity files of format 1 opened",
    "entity transfers begun",
    "queries compared with the states",
    "queries rejected during a build",
    "queries rejected by a stale index",
    "indexes dropped under faults",
    "indexes completed under faults",
    "items changed by an older program",
    "steps skipped for their result",
    "steps that ran again before they had a result",
    "signals before their wait",
    "signals that came too late",
    "waits ended by a signal",
    "errors of steps that were caught",
    "races that were decided",
    "jobs that were aborted and compensated",
    "waits ended by a timeout",
    "jobs that failed for good",
    "jobs with steps replaced",
    "mailings that were imported",
    "limits whose concurrency was reached",
    "limits whose rate was reached",
    "repeating timers fired",
    "repeating timers that missed a time",
    "proxied requests served",
    "proxied requests that outlasted a lease",
    "drills at the limit of timers",
    "drills with an interrupted restore",
    "drills with hanging timers",
    "drills with a burst",
    "drills without a zone",
    "restores under load",
    "feeds that were compared with the store",
    "values refused by another release",
    "imports under load",
    "imports repeated after a crash",
    "stores filled and emptied",
    "drills with a disk that hangs",
    "drills with a node that is cut off from the store",
    "drills with a clock that is ahead",
    "drills in which receipts expire",
    "drills in which calls are retried beyond the retention of receipts",
    "drills with a voter that is behind",
    "slow nodes that gave up their shards",
    "drills with a restore into a new cluster",
    "drills with a node that missed the end of a restore",
    "slow links",
    "recoveries with a majority",
    "settled clusters with entities that lost a node",
    "disks that hung",
    "zones lost",
    "wall clocks stepped",
    "outages of the external store",
    "nodes cut off from the external store",
    "nodes upgraded",
    "nodes stopped by a failed fsync",
    "power ended in the middle of a write",
    "snapshots installed",
    "machines replaced",
];

/// A situation that a sweep should reach.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Expected {
    /// Its name in the tally.
    pub name: &'static str,
    /// Within so many seeds.
    pub within: u64,
}

/// Everything that should be reached.
pub fn expected(has_entities: bool) -> impl Iterator<Item = Expected> {
    let of = |names: &'static [&'static str], within| {
        names.iter().map(move |&name| Expected { name, within })
    };
    let (often, rarely) = if has_entities {
        (WITH_ENTITIES, &[][..])
    } else {
        (OFTEN, RARELY)
    };
    of(often, ENOUGH).chain(of(rarely, PLENTY))
}

/// What was not reached.
pub fn missing(tally: &Tally, has_entities: bool) -> Vec<Expected> {
    let expected = expected(has_entities);
    expected
        .filter(|situation| tally.count(situation.name) == 0)
        .collect()
}

/// What was not reached although that many seeds should have.
pub fn overdue(tally: &Tally, seeds: u64, has_entities: bool) -> Vec<Expected> {
    let mut missing = missing(tally, has_entities);
    missing.retain(|situation| situation.within <= seeds);
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_seeds_owe_nothing_and_many_owe_everything() {
        let mut tally = Tally::default();
        assert_eq!(overdue(&tally, ENOUGH - 1, false), []);
        assert_eq!(overdue(&tally, ENOUGH, false).len(), OFTEN.len());
        assert_eq!(
            overdue(&tally, PLENTY, false).len(),
            OFTEN.len() + RARELY.len()
        );
        tally.add(OFTEN[0]);
        assert_eq!(overdue(&tally, ENOUGH, false).len(), OFTEN.len() - 1);
    }

    #[test]
    fn no_situation_is_named_twice() {
        let mut names: Vec<_> = expected(false).map(|situation| situation.name).collect();
        names.sort_unstable();
        let count = names.len();
        names.dedup();
        assert_eq!(names.len(), count);
    }
}
