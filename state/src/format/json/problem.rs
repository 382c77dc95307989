//! Why a value cannot be read or written, and where.

use std::fmt::{self, Display};

/// One step of a path into a value.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Step {
    /// A name from the program: a field or a variant.
    Field(String),
    /// A name from the data, which may be secret.
    Key(String),
    Index(usize),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Reason {
    #[error("holds bytes, not JSON")]
    Bytes,
    #[error("is too new: this program knows version {0}; upgrade it")]
    Newer(u32),
    #[error(
        "cannot be migrated; fix the function given to `Kind::version`, whose error the owner logs"
    )]
    Migration,
    #[error("cannot be converted to the previous version; fix the function given to `revert`")]
    Revert,
    #[error(
        "would not come back from the previous version as it is; keep it there, so that the migration restores it, or remove `revert`"
    )]
    LostByRevert,
    #[error(
        "does not fit the type; convert it with `Kind::version`, or repair it with `funk state import FILE`"
    )]
    Mismatch,
    #[error(
        "lacks the field `{0}`, and the state's default has none there; mark the field `#[serde(default)]`"
    )]
    Missing(&'static str),
    #[error(
        "is missing beside an unknown field; if it was renamed, keep its stored name with `#[serde(rename)]`, or else raise the version and remove the old field in the migration. If a newer program has written it, upgrade this one"
    )]
    Renamed,
    #[error(
        "cannot be serialized; check its `Serialize`, and that it is no variant with `skip` or `skip_serializing`"
    )]
    Unserializable,
    #[error("has a key that JSON cannot hold; use strings or integers as keys, or a list of pairs")]
    Key,
    #[error(
        "would not read back as it is; avoid NaN, infinity, `Some` of a null, `untagged` variants that overlap, `skip_serializing`, `skip_deserializing`, a `skip_serializing_if` that omits more than the default, a `rename`, `with` or `into` for one direction, a value that `try_from` rejects, integer keys and 128-bit numbers under `flatten` or `tag`, and nesting beyond 127 levels"
    )]
    Altered,
    #[error(
        "has stored fields that this program does not know and cannot keep through this change; upgrade the program, or drop them with `Kind::version`"
    )]
    UnknownLost,
    #[error(
        "is not a field of the type; keep its stored name with `#[serde(rename)]` if it was renamed, or drop it with `Kind::version`"
    )]
    Unknown,
    #[error(
        "is a field that this program does not know, so the message waits; complete the rollout, or drop the field with `Kind::message_version`"
    )]
    UnknownInMessage,
}

/// `{}` shows nothing of the value, so clients may see it. `{:#}` adds map keys and serde's message, for the log.
#[derive(Debug)]
pub(crate) struct Problem {
    pub(super) reason: Reason,
    pub(super) path: Vec<Step>,
    cause: Option<Box<str>>,
}

impl From<Reason> for Problem {
    fn from(reason: Reason) -> Self {
        Self::at(Vec::new(), reason)
    }
}

impl Problem {
    pub(super) fn at(path: Vec<Step>, reason: Reason) -> Self {
        Self {
            reason,
            path,
            cause: None,
        }
    }

    /// The object at `path` lacks one field, and has another that is unknown.
    pub(super) fn renamed(mut path: Vec<Step>, missing: &str, unknown: &str) -> Self {
        path.push(Step::Field(missing.to_owned()));
        Self::at(path, Reason::Renamed).caused_by(format_args!("{unknown:?} is unknown"))
    }

    pub(super) fn because(self, reason: Reason) -> Self {
        Self { reason, ..self }
    }

    /// The same problem, as the enclosing value sees it.
    pub(super) fn within(mut self, step: Step) -> Self {
        self.path.insert(0, step);
        self
    }

    pub(super) fn caused_by(mut self, cause: impl Display) -> Self {
        self.cause = Some(cause.to_string().into());
        self
    }
}

impl Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.path.is_empty() { "it" } else { "`$" })?;
        for step in &self.path {
            match step {
                Step::Field(name) => write!(f, ".{name}")?,
                Step::Key(key) if f.alternate() => {
                    write!(f, ".{:.100}", key.escape_debug().to_string())?
                }
                Step::Key(_) => f.write_str(".*")?,
                Step::Index(index) => write!(f, "[{index}]")?,
            }
        }
        let quote = if self.path.is_empty() { "" } else { "`" };
        write!(f, "{quote} {}", self.reason)?;
        match &self.cause {
            Some(cause) if f.alternate() => write!(f, " ({cause:.300})"),
            _ => Ok(()),
        }
    }
}

impl std::error::Error for Problem {}

impl serde::ser::Error for Problem {
    fn custom<T: Display>(cause: T) -> Self {
        Self::from(Reason::Unserializable).caused_by(cause)
    }
}

impl serde::de::Error for Problem {
    fn custom<T: Display>(cause: T) -> Self {
        Self::from(Reason::Mismatch).caused_by(cause)
    }

    fn missing_field(name: &'static str) -> Self {
        Reason::Missing(name).into()
    }
}
