//! Updates in place, between two replicas (rules D12 and D13).

use funk::NodeId;
use funk::internal::extension_state::{Received, Step, Update};
use funk::runtime::Environment;
use funk::wal::sim_disk::Unsynced;
use funk::wal::volume::PARTIAL_MARK;
use futures_util::FutureExt;
use proptest::prelude::*;

use super::space::scattered;
use super::*;

/// What the core does for an update.
pub(super) struct Link {
    update: Box<dyn Update>,
    reply: Option<Bytes>,
    sent: Vec<Bytes>,
}

impl Link {
    pub(super) fn new(source: &Replica) -> Self {
        let update = source.0.begin_update(&NodeId::new("n4").unwrap()).unwrap();
        Self {
            update,
            reply: None,
            sent: Vec::new(),
        }
    }

    /// Delivers one request. Returns `false` once the update has ended, with or without success.
    pub(super) fn step(&mut self, target: &Replica) -> io::Result<bool> {
        match self.update.next(self.reply.take().as_deref())? {
            Step::Abandon => return Ok(false),
            Step::KeepLog => {}
            Step::Send(request) => {
                self.reply = Some(target.deliver(&request)?.expect("it is well-formed"));
                self.sent.push(request);
            }
        }
        Ok(true)
    }

    /// Returns the bytes that were sent.
    fn finish(mut self, target: &Replica) -> usize {
        while self.step(target).unwrap() {}
        target.checkpoint().unwrap();
        self.sent.iter().map(Bytes::len).sum()
    }
}

impl Replica {
    fn deliver(&self, request: &[u8]) -> io::Result<Option<Bytes>> {
        loop {
            match self.0.receive_update(request)? {
                Received::Reply(reply) => return Ok(Some(reply)),
                Received::NeedsCheckpoint => self.checkpoint()?,
                Received::Malformed => return Ok(None),
            }
        }
    }

    pub(super) fn is_partial(&self) -> bool {
        lock(&self.0.0.table).partial().is_some()
    }

    /// Receives the first requests of an update, and writes a checkpoint.
    fn receive_some(&self, source: &Self, requests: usize) -> Link {
        let mut link = Link::new(source);
        (0..requests).for_each(|_| assert!(link.step(self).unwrap()));
        self.checkpoint().unwrap();
        link
    }

    /// One with 400 rows of 10 kB.
    fn large(disk: &SimDisk) -> Self {
        let replica = Self::open(disk).unwrap();
        replica.overwrite(0..400, 1);
        replica.checkpoint().unwrap();
        replica
    }

    fn overwrite(&self, numbers: std::ops::Range<u64>, byte: u8) {
        self.put(numbers.map(|n| (scattered(n % 400), Some(vec![byte; 10_000]))));
    }

    #[track_caller]
    fn assert_equals(&self, other: &Self) {
        assert!(!self.is_partial() && self.end() == other.end());
        assert!(self.content().unwrap() == other.content().unwrap());
    }
}

#[test]
fn d13_an_update_is_exact_under_writes_lost_replies_and_late_duplicates() {
    for seed in 0..12 {
        let source = Replica::on(&SimDisk::new(), 80);
        let target = Replica::on(&SimDisk::new(), seed % 4 * 20);
        let mut link = Link::new(&source);
        let mut step = 0;
        while link.step(&target).unwrap() {
            step += 1;
            source.advance(source.end() + 1).unwrap();
            match mix(step, seed) % 8 {
                0 => source.checkpoint().unwrap(),
                1 => target.checkpoint().unwrap(),
                2 => link.reply = None,
                3 | 4 if link.sent.len() > 5 => {
                    drop(target.deliver(&link.sent[link.sent.len() * 2 / 3]))
                }
                _ => {}
            }
        }
        assert!(target.end() > 80 && !target.is_partial(), "seed {seed}");
        target.assert_exact();
    }
}

#[test]
fn d13_catching_up_costs_what_was_missed_and_needs_no_second_copy() {
    let disk = SimDisk::new();
    let source = Replica::large(&SimDisk::new());
    let target = Replica::large(&disk);
    disk.resize(disk.allocated() + (3 << 19));
    source.overwrite(0..10, 2);
    source.put((10..20).map(|n| (scattered(n), None)));
    assert!(Link::new(&source).finish(&target) < 250_000);
    target.assert_equals(&source);
    source.overwrite(0..400, 3);
    Link::new(&source).finish(&target);
    target.assert_equals(&source);
}

#[test]
fn d13_new_rows_that_precede_the_deleted_ones_need_no_room_for_both() {
    let disk = SimDisk::new();
    let source = Replica::large(&SimDisk::new());
    let target = Replica::large(&disk);
    disk.resize(disk.allocated() + (3 << 20));
    source.put((0..400).map(|n| (scattered(n), None)));
    source.put((0..400).map(|n| (format!("!{n}").into(), Some(vec![2; 10_000]))));
    Link::new(&source).finish(&target);
    assert!(target.is_partial());
    Link::new(&source).finish(&target);
    target.assert_equals(&source);
}

#[test]
fn d13_a_member_without_room_says_how_much_it_needs_and_waits() {
    let disk = SimDisk::new();
    disk.resize(3 << 20);
    let source = Replica::large(&SimDisk::new());
    let target = Replica::open(&disk).unwrap();
    assert!(Link::new(&source).finish(&target) < 100);
    let status = target.0.transfer().unwrap();
    assert!(status.contains("free at least 3 MiB"), "{status}");
    disk.resize(6 << 20);
    Link::new(&source).finish(&target);
    target.assert_equals(&source);
}

#[test]
fn d13_another_leader_continues_after_a_restart_of_the_member() {
    let disk = SimDisk::new();
    Replica::open(&disk)
        .unwrap()
        .receive_some(&Replica::large(&SimDisk::new()), 10);
    disk.cut_power(Unsynced::Lost);
    let source = Replica::large(&SimDisk::new());
    let target = Replica::open_beside_log(&disk, 0).unwrap();
    let link = target.receive_some(&source, 2);
    assert!(!target.0.transfer().unwrap().contains(" 0 %"));
    assert!(link.finish(&target) < 1_500_000);
    target.assert_equals(&source);
    assert!(disk.look(PARTIAL_MARK).is_none());
}

#[test]
fn d13_an_entry_that_the_member_applies_ends_its_update() {
    let source = Replica::large(&SimDisk::new());
    let target = Replica::large(&SimDisk::new());
    source.overwrite(0..400, 2);
    source.overwrite(0..400, 3);
    let link = target.receive_some(&source, 5);
    target.overwrite(0..400, 2);
    link.finish(&target);
    Link::new(&source).finish(&target);
    target.assert_equals(&source);
}

#[tokio::test(start_paused = true)]
async fn d13_only_writes_that_outrun_the_link_are_slowed_down() {
    let environment = Environment::simulated(1, 1.0, Duration::ZERO);
    // A request takes a second, and carries 50 rows.
    let run = async |rows_per_second: u64| {
        let source = Replica::large(&SimDisk::new());
        let target = Replica::open(&SimDisk::new()).unwrap();
        let mut link = Link::new(&source);
        let mut written = 0;
        let mut was_slowed = false;
        while link.sent.len() < 100 && link.step(&target).unwrap() {
            environment.sleep(Duration::from_secs(1)).await;
            let limit = source.0.0.pace.demanded(environment.now());
            was_slowed |= limit.is_some();
            let rows = limit.map_or(rows_per_second, |(rate, _)| rate / 10_000);
            source.overwrite(written..written + rows, link.sent.len() as u8);
            written += rows;
        }
        (target.end() > 0).then_some(was_slowed)
    };
    assert_eq!(environment.scope(run(30)).await, Some(false));
    assert_eq!(environment.scope(run(200)).await, Some(true));
}

#[tokio::test(start_paused = true)]
async fn d13_a_limit_lasts_until_its_member_has_joined_but_not_for_ever() {
    let environment = Environment::simulated(1, 1.0, Duration::ZERO);
    let lasts = async |joining_seconds: u64| {
        let store = LogStore::new(None);
        let pace = &store.0.pace;
        pace.demand(&NodeId::new("n4").unwrap(), 1_000_000);
        let mut seconds = 0;
        while pace.demanded(environment.now()).is_some() {
            environment.sleep(Duration::from_secs(1)).await;
            seconds += 1;
            pace.prolong(environment.now(), |_| seconds <= joining_seconds);
        }
        seconds
    };
    for (joining_seconds, seconds) in [(0, 5), (12, 17), (100, 30)] {
        assert_eq!(environment.scope(lasts(joining_seconds)).await, seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn d13_an_owner_keeps_its_commits_within_its_share() {
    let environment = Environment::simulated(1, 1.0, Duration::ZERO);
    let store = LogStore::new(None);
    let batches = [Batch::new(
        SHARDS[0],
        Fence::default(),
        vec![Change::new(key(1), Some(vec![0; 100_000].into()), None)],
    )];
    for (share, seconds) in [(Some(200_000), 5), (None, 0)] {
        store.0.pace.set_share(share);
        let begun = environment.now();
        for _ in 0..11 {
            // Without a node it fails, after its delay.
            environment.scope(store.commit(&batches)).await.unwrap_err();
        }
        assert_eq!(environment.now().since(begun).as_secs(), seconds);
    }
}

#[test]
fn d12_a_partial_table_is_neither_read_nor_sent() {
    let target = Replica::on(&SimDisk::new(), 20);
    target.receive_some(&Replica::on(&SimDisk::new(), 80), 5);
    let loaded = target.0.load(&[(SHARDS[0], key(1))]).now_or_never();
    assert!(matches!(loaded, Some(Err(StoreError::NotApplied(_)))));
    assert!(target.0.begin_update(&NodeId::new("n5").unwrap()).is_none());
    let elsewhere = Volume::offline(Arc::new(SimDisk::new()));
    target.0.export().unwrap()(&elsewhere).unwrap_err();
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn d12_after_a_power_cut_at_any_operation_the_log_or_another_update_completes_the_table() {
    let source = Replica::on(&SimDisk::new(), 24);
    let old = SimDisk::new();
    drop(Replica::on(&old, 8));
    let receive = |disk: &SimDisk| {
        let target = Replica::open(disk)?;
        let mut link = Link::new(&source);
        while link.step(&target)? {
            target.checkpoint()?;
        }
        io::Result::Ok(())
    };
    let mut partial = 0;
    for operation in 0.. {
        let disk = old.copy();
        disk.end_power_at(operation);
        if receive(&disk).is_ok() {
            return assert!(partial > 20, "{partial}");
        }
        disk.cut_power(Unsynced::Torn(operation));
        let is_marked = disk.look(PARTIAL_MARK).is_some();
        let target = Replica::open_beside_log(&disk, 8).unwrap();
        assert!(is_marked || !target.is_partial());
        partial += usize::from(target.is_partial());
        if !target.is_partial() {
            target.assert_exact();
        }
        match operation % 2 {
            0 => target.advance(source.end()).unwrap(),
            _ => drop(Link::new(&source).finish(&target)),
        }
        target.assert_equals(&source);
    }
}

#[test]
fn d12_rows_that_a_new_member_has_received_do_not_enter_another_cluster() {
    let disk = SimDisk::new();
    Replica::open(&disk)
        .unwrap()
        .receive_some(&Replica::large(&SimDisk::new()), 4);
    let replica = Replica::open_beside_log(&disk, 0).unwrap();
    replica.advance(20).unwrap();
    replica.checkpoint().unwrap();
    Replica::open(&disk).unwrap().assert_exact();
}

#[tokio::test(start_paused = true)]
async fn golden_bytes_of_an_update() {
    let exchange = async {
        let source = Replica::in_memory(1);
        source.put([(key(1), Some(vec![7])), (key(2), Some(vec![0; 200]))]);
        let target = Replica::in_memory(0);
        let mut link = Link::new(&source);
        let mut lines = String::new();
        while link.step(&target).unwrap() {
            for message in link
                .reply
                .iter()
                .flat_map(|reply| [link.sent.last().unwrap(), reply])
            {
                lines += &format!("{message:x}\n");
            }
        }
        lines
    };
    let lines = Environment::simulated(1, 1.0, Duration::ZERO)
        .scope(exchange)
        .await;
    assert_eq!(lines, include_str!("update.txt"));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn malformed_requests_and_replies_cause_no_panic(steps in 1..9_usize, at in 0..120_usize, byte in any::<u8>()) {
        let corrupt = |bytes: &Bytes| {
            let mut corrupt = bytes.to_vec();
            corrupt[at % bytes.len()] = byte;
            corrupt
        };
        let target = Replica::in_memory(2);
        let mut link = Link::new(&Replica::in_memory(5));
        while link.sent.len() < steps && link.step(&target).unwrap() {}
        let _ = target.deliver(&corrupt(link.sent.last().unwrap()));
        let _ = link.update.next(link.reply.as_ref().map(corrupt).as_deref());
        target.checkpoint().unwrap();
        target.content().unwrap();
    }
}
