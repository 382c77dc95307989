//! Compares the copies of a replicated state: those of the nodes after each entry, and restored ones with one that has replayed the log.

use std::collections::BTreeMap;

use funk::ids::LogIndex;
use funk::{Applied, Epoch, ReplicatedState, ShardId, SnapshotWriter};
use funk_history::copies::{Application, Part, Reader};

use super::evidence::add_defect;
use super::handlers::shortened;
use super::recording::with;

const DIFFERENT: &str = "the copies of the replicated state differ";
/// The snapshots of earlier entries are dropped beyond this size. So are later entries of the log.
const MAX_KEPT_BYTES: usize = 64 << 20;
/// What an entry takes beside its bytes.
const ENTRY_BYTES: usize = 200;
/// So many snapshots of the replayed copy are restored.
const CUTS: usize = 6;

#[derive(Default)]
pub(crate) struct Copies {
    /// Each entry, without its snapshot, and the first node that has applied it.
    log: BTreeMap<u64, (String, Application)>,
    log_bytes: usize,
    /// By an entry and a release: the first node that has taken a snapshot after it. Releases may encode one state differently.
    snapshots: BTreeMap<(u64, bool), (String, Vec<u8>)>,
    snapshot_bytes: usize,
    /// Whether each node runs the new release of a rollout.
    releases: BTreeMap<String, bool>,
    have_differed: bool,
}

/// What another node has had in place of these bytes.
struct Other {
    node: String,
    part: Part,
    bytes: Vec<u8>,
}

impl Copies {
    /// Returns what the first node has had, if this entry shows that it differs from `node`.
    fn add(&mut self, node: &str, own: &Application) -> Option<Other> {
        let other = |(node, part, bytes): (&String, Part, &Vec<u8>)| Other {
            node: node.clone(),
            part,
            bytes: bytes.clone(),
        };
        match self.log.get(&own.index) {
            Some((first, entry)) if entry.reply != own.reply => {
                return Some(other((first, Part::Reply, &entry.reply)));
            }
            None if self.log_bytes < MAX_KEPT_BYTES => {
                self.log_bytes += ENTRY_BYTES + own.entry.len() + own.reply.len();
                let entry = Application {
                    entry: own.entry.clone(),
                    reply: own.reply.clone(),
                    snapshot: None,
                    ..*own
                };
                self.log.insert(own.index, (node.to_owned(), entry));
            }
            _ => {}
        }
        let snapshot = own.snapshot.as_ref()?;
        let place = (own.index, self.releases.get(node) == Some(&true));
        if let Some((first, expected)) = self.snapshots.get(&place) {
            let differs = !(own.reader.are_alike)(expected, snapshot);
            return differs.then(|| other((first, Part::Snapshot, expected)));
        }
        while self.snapshot_bytes > MAX_KEPT_BYTES
            && let Some((_, (_, oldest))) = self.snapshots.pop_first()
        {
            self.snapshot_bytes -= oldest.len();
        }
        self.snapshot_bytes += snapshot.len();
        self.snapshots
            .insert(place, (node.to_owned(), snapshot.clone()));
        None
    }

    /// The entries so far, unless two nodes have differed already.
    pub(crate) fn take_log(&mut self) -> Vec<Application> {
        let log = std::mem::take(&mut self.log).into_values();
        let log = log.filter(|_| !self.have_differed);
        log.map(|(_, entry)| entry).collect()
    }
}

/// Tells the run which release a node starts with.
#[doc(hidden)]
pub fn note_release(node: &str, is_new: bool) {
    with(|run| run.evidence.copies.releases.insert(node.to_owned(), is_new));
}

/// The running node has applied an entry.
pub(super) fn compare(own: Application) {
    let is_new = |copies: &Copies| {
        copies
            .log
            .last_key_value()
            .is_none_or(|(last, _)| *last < own.index)
    };
    if with(|run| is_new(&run.evidence.copies)) == Some(true) {
        super::aim::committed();
    }
    let found = with(|run| {
        let (node, copies) = (run.runtimes.running_node()?, &mut run.evidence.copies);
        let other = copies.add(&node, &own)?;
        let is_first = !std::mem::replace(&mut copies.have_differed, true);
        is_first.then_some((node, other))
    });
    let Some((node, other)) = found.flatten() else {
        return;
    };
    let (verb, bytes) = match other.part {
        Part::Reply => ("returns", &own.reply[..]),
        _ => ("has", own.snapshot.as_deref().unwrap_or_default()),
    };
    let [theirs, ours] = contrast(own.reader, other.part, [&other.bytes, bytes]);
    let when = if other.node == node {
        " after its restart"
    } else {
        ""
    };
    add_defect(format!(
        "{DIFFERENT}\nafter {}, {} {verb} {theirs} and {node}{when} {verb} {ours}\n\
         `apply` must depend only on the state and the entry, in every release, and a snapshot must have the whole state",
        name_of(&own),
        other.node
    ));
}

fn name_of(entry: &Application) -> String {
    let content = entry.reader.show(Part::Entry, &entry.entry);
    format!("entry {} ({})", entry.index, shortened(&content))
}

/// Shows two values from shortly before their first difference.
fn contrast(reader: Reader, part: Part, both: [&[u8]; 2]) -> [String; 2] {
    const CONTEXT: usize = 100;
    let as_text = |bytes: &[u8]| format!("\"{}\"", bytes.escape_ascii());
    let texts = both.map(|bytes| (reader.as_value)(part, bytes).unwrap_or_else(|| as_text(bytes)));
    let pairs = texts[0].bytes().zip(texts[1].bytes());
    let equal = pairs.take_while(|(one, other)| one == other).count();
    texts.map(
        |text| match text.floor_char_boundary(equal.saturating_sub(CONTEXT)) {
            0 => shortened(&text),
            start => format!("...{}", shortened(&text[start..])),
        },
    )
}

/// A snapshot of the replayed copy.
struct Cut {
    /// How many entries it has.
    entries: usize,
    bytes: Vec<u8>,
    /// Another writer of the same snapshot, which runs after all later entries.
    late: SnapshotWriter,
}

/// Replays the log on a new copy, and restores others from its snapshots. `new_copy` creates one as a node's start does.
///
/// The nodes do the same only if faults happen to fall between the right entries.
pub(crate) fn audit(
    log: &[Application],
    new_copy: impl Fn() -> Option<Box<dyn ReplicatedState>>,
) -> Result<(), String> {
    let Some(mut replayed) = new_copy() else {
        return Ok(());
    };
    let (reader, interval) = (replayed.reader(), log.len().div_ceil(CUTS));
    let (mut replies, mut cuts) = (Vec::new(), Vec::new());
    for (at, entry) in log.iter().enumerate() {
        replies.push(apply(&mut *replayed, entry));
        if at % interval == 0 || at + 1 == log.len() {
            cuts.push(Cut {
                entries: at + 1,
                bytes: written(replayed.begin_snapshot())?,
                late: replayed.begin_snapshot(),
            });
        }
    }
    let end = written(replayed.begin_snapshot())?;
    let expect_alike =
        |expected: &[u8], found: &[u8], describe: &dyn Fn([String; 2]) -> String| match (reader
            .are_alike)(
            expected, found,
        ) {
            true => Ok(()),
            false => Err(describe(contrast(
                reader,
                Part::Snapshot,
                [expected, found],
            ))),
        };
    for Cut {
        entries,
        bytes,
        late,
    } in cuts
    {
        let last = name_of(&log[entries - 1]);
        expect_alike(&bytes, &written(late)?, &|[early, late]| {
            format!(
                "{DIFFERENT}\nthe snapshot after {last} has {early} if its writer runs at once, and {late} if it runs after later entries\n\
                 `begin_snapshot` must copy the state, and not share it with the writer"
            )
        })?;
        // A node that starts, and one that has fallen behind.
        for earlier in [0, entries.div_ceil(2)] {
            let Some(mut copy) = new_copy() else { break };
            for entry in &log[..earlier] {
                apply(&mut *copy, entry);
            }
            let differs = |verb: &str, after: &str, [expected, found]: [String; 2]| {
                format!(
                    "{DIFFERENT}\nafter {after}, a copy that has replayed the log {verb} {expected}, and one that was restored {verb} {found}\n\
                     it had applied {earlier} entries, and then restored the snapshot after {last}\n\
                     a snapshot must have the whole state, and `restore` must replace the whole state"
                )
            };
            let restored = copy.restore(bytes.clone().into());
            restored.map_err(|error| format!("after {last}, {error}"))?;
            let own = written(copy.begin_snapshot())?;
            expect_alike(&bytes, &own, &|both| differs("has", &last, both))?;
            for (entry, expected) in log.iter().zip(&replies).skip(entries) {
                let reply = apply(&mut *copy, entry);
                if reply != *expected {
                    let both = contrast(reader, Part::Reply, [expected, &reply]);
                    return Err(differs("returns", &name_of(entry), both));
                }
            }
            let own = written(copy.begin_snapshot())?;
            expect_alike(&end, &own, &|both| differs("has", "all entries", both))?;
        }
    }
    Ok(())
}

fn apply(copy: &mut dyn ReplicatedState, entry: &Application) -> bytes::Bytes {
    copy.apply(Applied {
        index: LogIndex(entry.index),
        shard: entry.shard.map(ShardId),
        epoch: Epoch(entry.epoch),
        bytes: &entry.entry,
    })
}

fn written(writer: SnapshotWriter) -> Result<Vec<u8>, String> {
    let bytes = writer.into_bytes();
    bytes.map_err(|error| format!("no snapshot of the replicated state can be taken: {error}"))
}
