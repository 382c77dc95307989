//! The encoding of a replicated state, and what a simulation learns about its copies. This is not public API.

/// How much of a body or an entry the timeline shows.
const MAX_QUOTED_BYTES: usize = 60;

/// What some bytes of a replicated state are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    /// An entry of the log.
    Entry,
    /// What applying an entry has returned.
    Reply,
    /// The whole state.
    Snapshot,
}

/// Knows the encoding of a replicated state.
#[derive(Clone, Copy, Debug)]
pub struct Reader {
    /// The value that these bytes stand for, as a text.
    pub as_value: fn(Part, &[u8]) -> Option<String>,
    /// Whether two snapshots may be of equal states. The order of a hash table differs between nodes.
    pub are_alike: fn(&[u8], &[u8]) -> bool,
    /// Fails for an entry at which the state would stop its node.
    pub check_entry: fn(&[u8]) -> Result<(), String>,
}

impl Reader {
    /// For an unknown encoding.
    pub const BYTES: Self = Self {
        as_value: |_, _| None,
        are_alike: |one, other| one == other || byte_counts(one) == byte_counts(other),
        check_entry: |_| Ok(()),
    };

    /// The value, or else the start of the bytes.
    pub fn show(&self, part: Part, bytes: &[u8]) -> String {
        (self.as_value)(part, bytes).unwrap_or_else(|| quoted(bytes))
    }
}

fn byte_counts(bytes: &[u8]) -> [u32; 256] {
    let mut counts = [0; 256];
    for byte in bytes {
        counts[usize::from(*byte)] += 1;
    }
    counts
}

/// The start of these bytes, as a byte string.
pub fn quoted(bytes: &[u8]) -> String {
    match bytes.split_at_checked(MAX_QUOTED_BYTES) {
        Some((start, [_, ..])) => {
            format!("\"{}\"... ({} bytes)", start.escape_ascii(), bytes.len())
        }
        _ => format!("\"{}\"", bytes.escape_ascii()),
    }
}

/// An entry, and what it has done to one copy.
#[derive(Clone, Debug)]
pub struct Application {
    /// The entry's index in the log.
    pub index: u64,
    /// The shard of its guard.
    pub shard: Option<u32>,
    /// The token of its guard.
    pub epoch: u64,
    /// Its content.
    pub entry: Vec<u8>,
    /// What the copy has returned.
    pub reply: Vec<u8>,
    /// The copy afterwards. A large one is not written after every entry.
    pub snapshot: Option<Vec<u8>>,
    /// Reads these bytes.
    pub reader: Reader,
}
