//! [`KeyType`]: the first byte of every stored key. "Stored format" in `docs/internals/entities.md` has the rest.

/// Defines the enum and its decoder from one list, so that neither can lack a type.
macro_rules! key_types {
    ($($(#[$doc:meta])* $name:ident = $byte:literal,)*) => {
        /// What a stored key names.
        ///
        /// Code that must handle every type matches without a `_` arm, so the compiler lists what a new type needs.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[repr(u8)]
        pub(crate) enum KeyType {
            $($(#[$doc])* $name = $byte,)*
        }

        impl KeyType {
            /// The type of a key. `None` if the key is empty, or from a newer release.
            pub(crate) fn of(key: &[u8]) -> Option<Self> {
                match key.first()? {
                    $($byte => Some(Self::$name),)*
                    _ => None,
                }
            }
        }
    };
}

key_types! {
    /// An entity's record, or only its state if the record is split.
    Entity = 0,
    /// The receipt of an idempotency key, as a single record.
    IdempotencyKey = 1,
    /// A reply that is too large for its entity's record.
    Reply = 2,
    /// All of a split record but its state.
    Rest = 3,
    /// A message that its receiver's owner has not taken in yet.
    Arrival = 4,
    /// The record of the messages that were taken in.
    Inbox = 5,
    /// A job that runs, or is to run.
    Job = 6,
    /// A row of a map, a log or an inbox.
    Row = 7,
    /// A range of rows that is to be deleted.
    Garbage = 8,
    /// Followed by an index, a term and the key of an entity.
    Term = 9,
    /// Followed by an index, and the key of an entity whose terms in it are not known.
    Mark = 10,
    /// The catalog of indexes.
    Catalog = 11,
    /// A job that sleeps or waits for a signal. Kept apart, so that the surveys of the backlog do not read it.
    Waiting = 13,
    /// The receipts of idempotency keys, by period. These keys are numbered within their shard, so no backup has them.
    Period = 14,
    /// Followed by the name of a limit for steps.
    Limit = 15,
}

impl KeyType {
    /// Whether the type is followed by an entity's name, with its length.
    pub(crate) fn is_part(self) -> bool {
        use KeyType::*;
        match self {
            Rest | Arrival | Inbox | Job | Waiting => true,
            Entity | IdempotencyKey | Reply | Row | Garbage | Term | Mark | Catalog | Period
            | Limit => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_the_types_of_keys() {
        let known =
            (0..=u8::MAX).filter_map(|byte| Some(format!("{byte} {:?}", KeyType::of(&[byte])?)));
        assert_eq!(
            Vec::from_iter(known).join(", "),
            "0 Entity, 1 IdempotencyKey, 2 Reply, 3 Rest, 4 Arrival, 5 Inbox, 6 Job, 7 Row, 8 Garbage, 9 Term, 10 Mark, 11 Catalog, 13 Waiting, 14 Period, 15 Limit"
        );
    }
}
