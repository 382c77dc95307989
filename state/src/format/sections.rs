//! The sections that follow the [`Head`] of a record: a tag, a length, and postcard. Tags ascend, and an empty section is left out.
//!
//! So a record that uses no newer feature keeps its bytes. A release rejects a section that it does not know, and cannot damage it.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::format::head::Head;

const CORRUPT: &str = "its record is corrupt";

// Tags 1 to 9 are for indexes, 10 to 19 for jobs, and 20 to 29 for timers and messages.
const TERMS: u8 = 1;
const FAILED_TERMS: u8 = 2;
const WAITS: u8 = 10;
const KEPT: u8 = 11;
const LEFT: u8 = 12;
const TICKETS: u8 = 13;
const REPEATS: u8 = 20;
const FIRINGS: u8 = 21;
const UNHANDLED: u8 = 22;

/// The fields that serde skips. A field is empty if it has its default.
impl Head {
    pub(super) fn encode_sections(&self, out: &mut Vec<u8>) {
        let failures = self
            .indexes
            .iter()
            .filter_map(|(name, own)| Some((name, own.failure.as_ref()?)));
        write(TERMS, &self.indexes, out);
        write(FAILED_TERMS, &Vec::from_iter(failures), out);
        write(WAITS, &self.waits, out);
        write(KEPT, &self.kept, out);
        write(LEFT, &self.left, out);
        write(TICKETS, &self.tickets, out);
        write(REPEATS, &self.repeats, out);
        write(FIRINGS, &self.firings, out);
        write(UNHANDLED, &self.unhandled, out);
    }

    fn decode_section(&mut self, tag: u8, bytes: &[u8]) -> Result<(), String> {
        match tag {
            TERMS => self.indexes = read(bytes)?,
            FAILED_TERMS => {
                for (name, failure) in read::<Vec<(String, String)>>(bytes)? {
                    self.indexes.get_mut(&name).ok_or(CORRUPT)?.failure = Some(failure);
                }
            }
            WAITS => self.waits = read(bytes)?,
            KEPT => self.kept = read(bytes)?,
            LEFT => self.left = read(bytes)?,
            TICKETS => self.tickets = read(bytes)?,
            REPEATS => self.repeats = read(bytes)?,
            FIRINGS => self.firings = read(bytes)?,
            UNHANDLED => self.unhandled = read(bytes)?,
            _ => {
                return Err(format!(
                    "its record has a section of type {tag}; upgrade this node"
                ));
            }
        }
        Ok(())
    }
}

fn write<T: Serialize + Default + PartialEq>(tag: u8, value: &T, out: &mut Vec<u8>) {
    if *value != T::default() {
        let bytes = postcard::to_extend(value, Vec::new()).expect("plain data always encodes");
        *out = postcard::to_extend(&(tag, bytes), std::mem::take(out))
            .expect("plain data always encodes");
    }
}

fn read<T: DeserializeOwned + Default + PartialEq>(bytes: &[u8]) -> Result<T, String> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) if value != T::default() => Ok(value),
        _ => Err(CORRUPT.to_owned()),
    }
}

impl Head {
    pub(crate) fn has_sections(&self) -> bool {
        let mut sections = Vec::new();
        self.encode_sections(&mut sections);
        !sections.is_empty()
    }

    /// Encodes a head with its sections, which serde alone would leave out.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = postcard::to_extend(self, Vec::new()).expect("plain data always encodes");
        self.encode_sections(&mut bytes);
        bytes
    }

    /// Decodes a head with its sections.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let (mut head, mut rest) = postcard::take_from_bytes::<Self>(bytes).map_err(|_| CORRUPT)?;
        let mut previous = 0;
        while !rest.is_empty() {
            let ((tag, section), after) =
                postcard::take_from_bytes::<(u8, &[u8])>(rest).map_err(|_| CORRUPT)?;
            if tag <= previous {
                return Err(CORRUPT.to_owned());
            }
            head.decode_section(tag, section)?;
            (previous, rest) = (tag, after);
        }
        Ok(head)
    }
}

#[cfg(test)]
mod tests {
    use crate::format::head::{Head, Terms};
    use crate::format::record::Record;

    #[test]
    fn golden_section_of_a_firing() {
        let mut head = Head::default();
        head.firings.insert("t".to_owned(), 7);
        let golden = b"\0\0\0\0\x15\x04\x01\x01t\x07";
        assert_eq!(head.encode(), golden);
        assert_eq!(Head::decode(golden), Ok(head));
    }

    #[test]
    fn golden_section_of_an_entity_that_an_index_leaves_out() {
        let mut head = Head::default();
        head.indexes.insert(
            "i".to_owned(),
            Terms::failed(3, &crate::Error::invalid("e")),
        );
        let golden = b"\0\0\0\0\x01\x05\x01\x01i\x03\0\x02\x05\x01\x01i\x01e";
        assert_eq!(head.encode(), golden);
        assert_eq!(Head::decode(golden), Ok(head));
    }

    #[test]
    fn golden_bytes_of_a_section() {
        let mut record = Record::default();
        let terms = Terms {
            failure: None,
            version: 2,
            terms: ["t".into()].into(),
        };
        record
            .content
            .edit_head(|head| head.indexes.insert("i".to_owned(), terms));
        let (head, section) = (
            &b"\x01\0\0\0\x01\0\0\0\0"[..],
            &b"\x01\x07\x01\x01i\x02\x01\x01t"[..],
        );
        let golden = [head, section].concat();
        assert_eq!(record.encode().unwrap(), golden);
        assert_eq!(Record::decode(&golden), Ok(record));
        for (rest, problem) in [
            (&[section, section].concat()[..], "corrupt"),
            (&section[..8], "corrupt"),
            (b"\x01\x01\0", "corrupt"),
            (b"\xfe\x01\x01", "upgrade"),
        ] {
            let error = Record::decode(&[head, rest].concat()).unwrap_err();
            assert!(error.contains(problem), "{error}");
        }
    }
}
