//! What the receipt of a call stores about its caller (rule E42).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::format::record::{BYTES_VERSION, Content, RecordKey, State, Timer};
use crate::types::ids::CollectionId;

/// Exceeds the encoding of any work whose key and names are within their limits.
pub(crate) const MAX_WORK_BYTES: usize = 4 << 10;

/// A timer, message or step that has made a call. It may run again after any time. Stored by position.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Work {
    pub(crate) entity: RecordKey,
    pub(crate) item: WorkItem,
}

/// Stored by position: append only.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum WorkItem {
    Timer {
        name: String,
        firing: u64,
    },
    /// Its position in the inbox.
    Message(CollectionId, u64),
    Step {
        job: String,
        /// Tells the job from others of its name.
        seed: Vec<u8>,
        /// `None` stands for any step of the job.
        step: Option<String>,
    },
}

impl Work {
    /// The content of a receipt's record: the work as its state, and the time of its next review as its only timer.
    pub(crate) fn to_content(&self, review_ms: u64) -> Content {
        let data = postcard::to_stdvec(self).expect("plain data always encodes");
        Content {
            state: Some(State {
                version: BYTES_VERSION,
                data: data.into(),
            }),
            timers: BTreeMap::from([(String::new(), Timer::at(review_ms))]),
            head: None,
        }
    }

    pub(crate) fn from_content(content: &Content) -> Option<Self> {
        postcard::from_bytes(&content.state.as_ref()?.data).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_work() {
        let (name, job, step) = ("t".to_owned(), "j".to_owned(), Some("s".to_owned()));
        let seed = b"1".to_vec();
        let items: [(_, &[u8]); _] = [
            (WorkItem::Timer { name, firing: 7 }, b"\0\x01t\x07"),
            (WorkItem::Message(CollectionId(5), 6), b"\x01\x05\x06"),
            (
                WorkItem::Step { job, seed, step },
                b"\x02\x01j\x011\x01\x01s",
            ),
        ];
        for (item, golden) in items {
            let entity = RecordKey::entity("k", b"a").unwrap();
            let work = Work { entity, item };
            let content = work.to_content(9);
            let stored = &content.state.as_ref().unwrap().data;
            assert_eq!(stored[..], [b"\x04\0\x01ka", golden].concat());
            assert_eq!(Work::from_content(&content), Some(work));
        }
    }
}
