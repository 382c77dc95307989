//! Carries out the operations on an entity's terms.

use funk_state::Error;
use funk_state::internal::blob::Blob;
use serde_json::json;

use super::operation::TermChange;
use super::reply::{Reply, encode};

impl TermChange {
    /// Precedes [`apply`](Self::apply). It may wait, and changes nothing of the entity.
    pub(super) async fn prepare(&self, blob: &Blob, index: &str) -> Result<(), Error> {
        match self {
            Self::Derive(version, _) => blob.declare_index(index, *version).await,
            _ => blob.check_undeclared(index).await,
        }
    }

    pub(super) fn apply(self, blob: &mut Blob, index: &str) -> Result<(), Error> {
        let mut terms = blob.terms(index);
        match self {
            Self::Add(term) => _ = terms.insert(term),
            Self::Remove(term) => _ = terms.remove(&term),
            Self::Clear => terms.clear(),
            Self::Derive(version, terms) => return blob.derive_terms(index, version, terms),
        }
        blob.set_terms(index, terms)
    }
}

/// `GET URL/indexes/NAME`.
pub(super) fn terms(blob: &Blob, index: &str) -> Reply {
    let terms = Vec::from_iter(blob.terms(index).iter().map(|term| encode(term)));
    Reply::Json(json!({"terms": terms}).to_string())
}
