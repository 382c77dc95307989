//! `funk state get`, `list` and `export`.

use std::future::ready;

use bytes::Bytes;
use funk_state::{ErrorKind, Exported};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::kind_and_key;
use super::shards::{Item, Shards};
use crate::failure::Failure;
use crate::output::errln;

/// A revision that no entity has.
const UNKNOWN_REVISION: &str = "ffffffffffffffff-ffffffffffffffff";

impl Item for Exported {
    fn text(&self) -> String {
        kind_and_key(self)
    }

    fn is_unreadable(&self) -> bool {
        let mut rows = self.part.iter().flat_map(|part| &part.rows);
        self.error.is_some() || rows.any(|row| row.error.is_some())
    }
}

/// A line of `list`. It has no `error`, so importing it can delete a corrupt entity.
#[derive(serde::Serialize)]
struct Listed {
    #[serde(flatten)]
    entity: Exported,
    #[serde(skip)]
    is_unreadable: bool,
}

impl Item for Listed {
    fn text(&self) -> String {
        self.entity.text()
    }

    fn is_unreadable(&self) -> bool {
        self.is_unreadable
    }
}

pub(super) async fn get(
    all: Shards<'_>,
    kind: &str,
    name: &str,
    has_rows: bool,
) -> Result<u8, Failure> {
    let (entities, key) = (all.entities, Bytes::from(name.to_owned()));
    // First, so that a change during the following reads makes an import refuse the lines.
    let revision = entities.revision(kind, key.clone(), has_rows).await;
    let revision = revision.map_err(Failure::error)?;
    let Some(mut entity) = entities
        .get(kind, key.clone())
        .await
        .map_err(Failure::error)?
    else {
        all.check_kind(kind).await?;
        return Err(Failure::error(format!(
            "there is no {kind} {name:?}; `{}` shows the keys",
            crate::hints::command(&["state", "list"], &[kind])
        )));
    };
    if revision.is_none() {
        errln!(
            "funk state: warning: the key's owner has no revisions until it is upgraded, so an import of this line needs --force, which erases later changes"
        );
    }
    entity.revision = Some(revision.unwrap_or_else(|| UNKNOWN_REVISION.to_owned()));
    // Also if none waits, so that importing the line keeps those that arrive.
    entity.messages = match entities.waiting_messages_of(kind, key.clone()).await {
        Ok(found) => Some(found.map_or(0, |found| found.waiting)),
        // A custom store without rows has no messages.
        Err(error) if error.kind() == ErrorKind::Invalid => None,
        Err(error) => return Err(Failure::error(error)),
    };
    if !has_rows {
        return crate::write_out([entity.line(true)]);
    }
    let lines = stream::iter([Ok(entity)])
        .chain(entities.export_rows(kind, key.clone()))
        .chain(entities.export_messages(kind, key));
    all.print_one(kind, true, lines.boxed()).await
}

pub(super) async fn list(all: Shards<'_>, kind: Option<&str>, json: bool) -> Result<u8, Failure> {
    all.print(kind, json, |entities, shard, kind| {
        let listed = |mut entity: Exported| Listed {
            is_unreadable: entity.error.take().is_some(),
            entity,
        };
        entities.list_keys(shard, kind).map_ok(listed).boxed()
    })
    .await
}

pub(super) async fn export(all: Shards<'_>, kind: Option<&str>) -> Result<u8, Failure> {
    all.print(kind, true, |entities, shard, kind| {
        let is_wanted = move |line: &Exported| ready(kind.is_none_or(|kind| kind == line.kind));
        entities.export(shard).try_filter(is_wanted).boxed()
    })
    .await
}
