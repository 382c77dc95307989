//! Validated names of nodes and clusters.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::limits::MAX_NAME_BYTES;

/// Why a name was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name has no characters.
    #[error("a name must have at least one character")]
    Empty,
    /// The name is longer than [`MAX_NAME_BYTES`].
    #[error("the name {name:?} has {len} bytes; at most {max} are allowed", max = MAX_NAME_BYTES)]
    TooLong {
        /// The name that was given.
        name: String,
        /// Its length in bytes.
        len: usize,
    },
    /// The name has a character that is not allowed in a DNS label, which certificates need.
    #[error(
        "the name {name:?} contains {found:?}; use lower-case letters, digits and hyphens, and begin and end with a letter or digit"
    )]
    Character {
        /// The name that was given.
        name: String,
        /// The first character that is not allowed where it stands.
        found: char,
    },
}

/// A validated name. Most comparisons need only one integer comparison, which matters because every map of members is keyed
/// by names.
#[derive(Clone)]
struct Name {
    /// The first eight bytes, big-endian and padded with zeros, which no name contains. So heads that differ sort like their
    /// names.
    head: u64,
    text: Arc<str>,
}

impl Name {
    fn new(name: &str) -> Result<Self, NameError> {
        if name.is_empty() {
            return Err(NameError::Empty);
        }
        if name.len() > MAX_NAME_BYTES {
            return Err(NameError::TooLong {
                name: name.to_owned(),
                len: name.len(),
            });
        }
        let inner = 1..name.len() - 1;
        let is_allowed = |at: usize, c: char| match c {
            'a'..='z' | '0'..='9' => true,
            '-' => inner.contains(&at),
            _ => false,
        };
        let misplaced = |&(at, c): &(usize, char)| !is_allowed(at, c);
        if let Some((_, found)) = name.char_indices().find(misplaced) {
            return Err(NameError::Character {
                name: name.to_owned(),
                found,
            });
        }
        let mut head = [0; 8];
        let len = name.len().min(head.len());
        head[..len].copy_from_slice(&name.as_bytes()[..len]);
        Ok(Self {
            head: u64::from_be_bytes(head),
            text: Arc::from(name),
        })
    }

    /// Whether the name is shorter than its head.
    fn is_short(&self) -> bool {
        self.head.to_be_bytes()[7] == 0
    }
}

impl PartialEq for Name {
    fn eq(&self, other: &Self) -> bool {
        self.head == other.head && (self.is_short() || self.text == other.text)
    }
}

impl Eq for Name {}

impl Ord for Name {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_head = self.head.cmp(&other.head);
        if by_head.is_ne() || self.is_short() {
            return by_head;
        }
        self.text.cmp(&other.text)
    }
}

impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for Name {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text.hash(state);
    }
}

impl Serialize for Name {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text;
        impl de::Visitor<'_> for Text {
            type Value = Name;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a name")
            }

            fn visit_str<E: de::Error>(self, name: &str) -> Result<Name, E> {
                Name::new(name).map_err(E::custom)
            }
        }
        deserializer.deserialize_str(Text)
    }
}

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(Name);

        impl $name {
            /// Checks a name: 1 to 63 lower-case letters, digits and inner hyphens (a DNS label).
            pub fn new(name: &str) -> Result<Self, NameError> {
                Name::new(name).map(Self)
            }

            /// The name as text.
            pub fn as_str(&self) -> &str {
                &self.0.text
            }
        }

        impl FromStr for $name {
            type Err = NameError;
            fn from_str(name: &str) -> Result<Self, NameError> {
                Self::new(name)
            }
        }

        impl TryFrom<String> for $name {
            type Error = NameError;
            fn try_from(name: String) -> Result<Self, NameError> {
                Self::new(&name)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.as_str().to_owned()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
    };
}

name_type! {
    /// Name of a node. It stays the same when the node restarts.
    NodeId
}
name_type! {
    /// Name of a cluster. All its nodes are configured with it.
    ClusterName
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_in_the_order_of_their_texts() {
        let texts = [
            "a",
            "a-b",
            "a0",
            "ab",
            "abcdefg",
            "abcdefgh",
            "abcdefgh0",
            "abcdefghi",
            "abcdefgi",
            "b",
        ];
        for (at, text) in texts.iter().enumerate() {
            for (other_at, other) in texts.iter().enumerate() {
                let (name, other) = (NodeId::new(text).unwrap(), NodeId::new(other).unwrap());
                assert_eq!(name.cmp(&other), at.cmp(&other_at), "{name} and {other}");
                assert_eq!(name == other, at == other_at, "{name} and {other}");
            }
        }
    }
}
