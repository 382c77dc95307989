//! Exports an entity together with the steps of its jobs. A job without them would run them again after an import, with new ids.

use std::collections::BTreeMap;

use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};

use crate::api::client::EntityClient;
use crate::format::head::Collection;
use crate::format::record::{Content, RecordKey};
use crate::operator::export::Exported;
use crate::types::error::{Error, ErrorKind};

/// How often an entity is read while its jobs keep changing.
const MAX_READS: usize = 8;
/// Steps beyond this size are streamed like any other map.
const MAX_HELD_BYTES: usize = 64 << 20;

type Maps = BTreeMap<String, Collection>;

fn maps_of_jobs(content: &Content) -> Maps {
    let head = content.head();
    let mut maps = head.maps.clone();
    maps.retain(|name, _| head.is_steps(name));
    maps
}

impl EntityClient {
    /// The line of an entity, and those of its collections. It reads the entity again if its steps do not match `content`.
    pub(super) async fn with_parts(
        &self,
        entity: RecordKey,
        mut content: Content,
    ) -> Result<BoxStream<'_, Result<Exported, Error>>, Error> {
        let Some((kind, key)) = entity.as_entity() else {
            return Ok(stream::empty().boxed());
        };
        let mut reads = 1;
        let (held, steps) = loop {
            let maps = maps_of_jobs(&content);
            let Some(steps) = self.read_steps(&entity, &maps).await? else {
                break (Maps::new(), Vec::new());
            };
            let found = |name: &String| -> u64 {
                let parts = steps.iter().filter_map(|line| line.part.as_ref());
                let own = parts.filter(|part| part.map.as_ref() == Some(name));
                own.map(|part| part.rows.len() as u64).sum()
            };
            let is_exact = maps.iter().all(|(name, map)| found(name) == map.len());
            let is_whole = maps.iter().all(|(name, map)| found(name) >= map.len());
            if is_exact || (is_whole && reads >= MAX_READS) {
                break (maps, steps);
            }
            content = self.content(kind, &key).await?;
            if content.is_empty() {
                return Ok(stream::empty().boxed());
            }
            // Then the store itself lacks the rows, which must not prevent an export.
            if maps_of_jobs(&content) == maps {
                break (maps, steps);
            }
            reads += 1;
            if reads > 2 * MAX_READS {
                let message = format!(
                    "the jobs of {entity} end faster than they can be exported; retry after `funk state suspend`"
                );
                return Err(Error::new(ErrorKind::Unavailable, message));
            }
        };
        let mut rest = content.clone();
        rest.edit_head(|head| head.maps.retain(|name, _| !held.contains_key(name)));
        let lines = std::iter::once(Exported::new(kind, &key, Ok(content))).chain(steps);
        let rest = self.collections(entity.clone(), &rest);
        Ok(stream::iter(lines).map(Ok).chain(rest).boxed())
    }

    /// `None` if they exceed [`MAX_HELD_BYTES`].
    async fn read_steps(
        &self,
        entity: &RecordKey,
        maps: &Maps,
    ) -> Result<Option<Vec<Exported>>, Error> {
        let mut only = Content::default();
        only.edit_head(|head| head.maps = maps.clone());
        let mut parts = self.collections(entity.clone(), &only).boxed();
        let (mut lines, mut bytes) = (Vec::new(), 0);
        while let Some(line) = parts.try_next().await? {
            bytes += serde_json::to_vec(&line).map_or(0, |json| json.len());
            if bytes > MAX_HELD_BYTES {
                return Ok(None);
            }
            lines.push(line);
        }
        Ok(Some(lines))
    }
}
