//! Tags: names and values that a node publishes about itself.
//!
//! Gossip carries only the *version* of a node's tags; a peer fetches the tags over a stream when that version is newer
//! than the one that it holds. So tags may be larger than a datagram, and a
//! node that joins late learns the tags of all members.

use std::collections::{BTreeMap, btree_map};

use serde::{Deserialize, Serialize};

use super::limits::{MAX_TAG_NAME_BYTES, MAX_TAG_VALUE_BYTES, MAX_TAGS, MAX_TAGS_BYTES};

/// Prefix of the tags that hold an endpoint. The rest of the tag's name is the endpoint's name.
pub const ENDPOINT_PREFIX: &str = "ep.";
/// Name of the tag for a node's failure domain: a rack, a building, a region. Voters are spread over zones (rule M3).
pub const ZONE_TAG: &str = "zone";
/// Name of the tag for the zone in which the leader should be (rule M23).
pub(crate) const LEADER_ZONE_TAG: &str = "leader-zone";
/// Name of the tag for the application's version (rule T4).
pub(crate) const VERSION_TAG: &str = "funk.version";
/// Name of the tag of a node whose services prepare or transfer shards (rule T1).
pub(crate) const PREPARES_TAG: &str = "funk.prepares";
/// Name of the tag of a node that cannot do its work (rule M19).
pub(crate) const CONDITION_TAG: &str = "funk.condition";
/// Name of the tag of a node that has given up its shards because it is slow (rule M26).
pub(crate) const SLOW_TAG: &str = "funk.slow";
/// Its value if the process is paused or starved.
pub(crate) const SLOW_PROCESSOR: &str = "slow-processor";
/// Name of the tag of a node whose hooks stall a rollout (rule M22).
pub(crate) const HOOKS_TAG: &str = "funk.hooks";
/// Name of the tag in which a leader names the members that lag (rule M24).
pub(crate) const LAG_TAG: &str = "funk.lagging";

/// Why a tag was rejected. The node's tags are unchanged then.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TagError {
    /// The name has no characters.
    #[error("the name of a tag must have at least one character")]
    EmptyName,
    /// The name is longer than [`MAX_TAG_NAME_BYTES`].
    #[error("the name of tag {name:?} has {len} bytes; at most {max} are allowed", max = MAX_TAG_NAME_BYTES)]
    NameTooLong {
        /// The name that was given.
        name: String,
        /// Its length in bytes.
        len: usize,
    },
    /// The value is longer than [`MAX_TAG_VALUE_BYTES`].
    #[error("the value of tag {name:?} has {len} bytes; at most {max} are allowed", max = MAX_TAG_VALUE_BYTES)]
    ValueTooLong {
        /// Name of the tag.
        name: String,
        /// Its length in bytes.
        len: usize,
    },
    /// The node would have more than [`MAX_TAGS`] tags.
    #[error("tag {name:?} would be tag number {count} of this node; at most {max} are allowed", max = MAX_TAGS)]
    TooMany {
        /// The tag that was rejected.
        name: String,
        /// Number of tags that the node would have.
        count: usize,
    },
    /// All names and values together would be longer than [`MAX_TAGS_BYTES`].
    #[error("with tag {name:?} the node's tags would have {total} bytes; at most {max} are allowed", max = MAX_TAGS_BYTES)]
    TotalTooLarge {
        /// The tag that was rejected.
        name: String,
        /// Size that all tags together would have, in bytes.
        total: usize,
    },
}

/// The tags of one node, as a map from names to values. Their sizes are limited: see [`crate::limits`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(
    try_from = "BTreeMap<String, String>",
    into = "BTreeMap<String, String>"
)]
pub struct Tags {
    /// Invariant: at most [`MAX_TAGS`], each within its bounds.
    tags: BTreeMap<String, String>,
    /// Invariant: the bytes of all names and values, at most [`MAX_TAGS_BYTES`].
    bytes: usize,
}

impl Tags {
    /// No tags.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets a tag and returns its former value.
    ///
    /// # Errors
    ///
    /// [`TagError`] names the tag, what was found and what is allowed; nothing is changed then.
    pub fn insert(&mut self, name: &str, value: &str) -> Result<Option<String>, TagError> {
        let owned = || name.to_owned();
        if name.is_empty() {
            return Err(TagError::EmptyName);
        }
        if name.len() > MAX_TAG_NAME_BYTES {
            return Err(TagError::NameTooLong {
                name: owned(),
                len: name.len(),
            });
        }
        if value.len() > MAX_TAG_VALUE_BYTES {
            return Err(TagError::ValueTooLong {
                name: owned(),
                len: value.len(),
            });
        }
        let former = self
            .tags
            .get(name)
            .map_or(0, |former| name.len() + former.len());
        let count = self.tags.len() + usize::from(former == 0);
        if count > MAX_TAGS {
            return Err(TagError::TooMany {
                name: owned(),
                count,
            });
        }
        let total = self.bytes - former + name.len() + value.len();
        if total > MAX_TAGS_BYTES {
            return Err(TagError::TotalTooLarge {
                name: owned(),
                total,
            });
        }
        self.bytes = total;
        Ok(self.tags.insert(owned(), value.to_owned()))
    }

    /// Removes a tag and returns its value, if there was one.
    pub fn remove(&mut self, name: &str) -> Option<String> {
        let value = self.tags.remove(name)?;
        self.bytes -= name.len() + value.len();
        Some(value)
    }

    /// The value of a tag.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.tags.get(name).map(String::as_str)
    }

    /// All names and values, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.tags
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Number of tags, at most [`MAX_TAGS`].
    pub fn len(&self) -> usize {
        self.tags.len()
    }

    /// Whether there are no tags.
    pub fn is_empty(&self) -> bool {
        self.tags.is_empty()
    }

    /// Sets the address of something on this node, such as an HTTP server: the tag `ep.NAME`.
    ///
    /// # Errors
    ///
    /// As [`insert`](Self::insert).
    pub fn set_endpoint(&mut self, name: &str, endpoint: &str) -> Result<(), TagError> {
        self.insert(&format!("{ENDPOINT_PREFIX}{name}"), endpoint)
            .map(drop)
    }

    /// An endpoint of the node, by its name without the prefix.
    pub fn endpoint(&self, name: &str) -> Option<&str> {
        self.get(&format!("{ENDPOINT_PREFIX}{name}"))
    }

    /// All endpoints: their names without the prefix, and their values.
    pub fn endpoints(&self) -> impl Iterator<Item = (&str, &str)> {
        self.iter()
            .filter_map(|(name, value)| Some((name.strip_prefix(ENDPOINT_PREFIX)?, value)))
    }
}

impl TryFrom<BTreeMap<String, String>> for Tags {
    type Error = TagError;

    fn try_from(map: BTreeMap<String, String>) -> Result<Self, TagError> {
        let mut tags = Self::default();
        for (name, value) in &map {
            tags.insert(name, value)?;
        }
        Ok(tags)
    }
}

impl From<Tags> for BTreeMap<String, String> {
    fn from(tags: Tags) -> Self {
        tags.tags
    }
}

impl IntoIterator for Tags {
    type Item = (String, String);
    type IntoIter = btree_map::IntoIter<String, String>;

    fn into_iter(self) -> Self::IntoIter {
        self.tags.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn every_bound_is_inclusive_and_named_when_broken() {
        let long = |len: usize| "v".repeat(len);
        let mut tags = Tags::new();
        assert_eq!(tags.insert("", "x"), Err(TagError::EmptyName));
        assert_eq!(tags.insert(&long(128), "x"), Ok(None));
        let error = tags.insert(&long(129), "x").unwrap_err();
        assert!(error.to_string().contains("129"), "{error}");
        assert!(error.to_string().contains("128"), "{error}");
        assert_eq!(tags.insert("v", &long(1024)), Ok(None));
        let error = tags.insert("w", &long(1025)).unwrap_err();
        assert_eq!(
            error,
            TagError::ValueTooLong {
                name: "w".into(),
                len: 1025
            }
        );
        assert_eq!(tags.get("w"), None);
    }

    #[test]
    fn the_65th_tag_is_refused_but_a_replacement_is_not() {
        let mut tags = Tags::new();
        for n in 0..MAX_TAGS {
            tags.insert(&format!("t{n}"), "1").unwrap();
        }
        assert_eq!(
            tags.insert("one-more", ""),
            Err(TagError::TooMany {
                name: "one-more".into(),
                count: 65
            })
        );
        assert_eq!(tags.insert("t3", "2"), Ok(Some("1".into())));
        tags.remove("t3");
        assert_eq!(tags.insert("one-more", ""), Ok(None));
    }

    #[test]
    fn the_sum_counts_names_and_values_and_falls_when_tags_shrink() {
        let mut tags = Tags::new();
        for n in 0..8 {
            tags.insert(&format!("{n}"), &"v".repeat(1023)).unwrap();
        }
        let error = tags.insert("x", "").unwrap_err();
        assert_eq!(
            error,
            TagError::TotalTooLarge {
                name: "x".into(),
                total: MAX_TAGS_BYTES + 1
            }
        );
        tags.insert("0", "").unwrap();
        assert_eq!(tags.insert("x", &"v".repeat(1022)), Ok(None));
        assert!(tags.insert("y", "").is_err());
    }

    #[test]
    fn endpoints_are_tags_with_a_prefix() {
        let mut tags = Tags::new();
        tags.set_endpoint("http", "10.0.0.1:80").unwrap();
        tags.insert("role", "edge").unwrap();
        assert_eq!(tags.get("ep.http"), Some("10.0.0.1:80"));
        assert_eq!(tags.endpoint("http"), Some("10.0.0.1:80"));
        assert_eq!(
            tags.endpoints().collect::<Vec<_>>(),
            [("http", "10.0.0.1:80")]
        );
    }

    #[test]
    fn tags_of_a_peer_that_break_a_bound_do_not_decode() {
        let map = BTreeMap::from([("name".to_owned(), "v".repeat(MAX_TAG_VALUE_BYTES + 1))]);
        let bytes = postcard::to_stdvec(&map).unwrap();
        assert!(postcard::from_bytes::<Tags>(&bytes).is_err());
    }

    proptest! {
        #[test]
        fn tags_survive_the_wire_and_keep_their_sum(
            steps in proptest::collection::vec(("[a-d]{1,3}", "[a-z]{0,9}", any::<bool>()), 0..40),
        ) {
            let mut tags = Tags::new();
            for (name, value, removed) in &steps {
                if *removed {
                    tags.remove(name);
                } else {
                    tags.insert(name, value).unwrap();
                }
            }
            let sum = tags.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
            prop_assert_eq!(tags.bytes, sum);
            let bytes = postcard::to_stdvec(&tags).unwrap();
            prop_assert_eq!(postcard::from_bytes::<Tags>(&bytes).unwrap(), tags);
        }
    }
}
