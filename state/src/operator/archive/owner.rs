//! Which cluster an archive belongs to, and how it passes to another: rule A6.

use funk::runtime::Environment;

use super::archiver::TAKEOVER_TIMEOUT;
use super::clock::start_ms;
use super::format::{self, Base, Header, Label, Manifest, SEGMENTS, Segment, label, numbered};
use super::{Archive, ArchiveError, Result, intact};
use crate::api::client::EntityClient;
use crate::internal::feed::{self, Head, Point};
use crate::mutants::{Mutant, mutated};
use crate::wire::lineage::Source;

pub(super) const ADVICE: &str = "If this cluster is a copy, give it its own URL. \
    If the other is lost, restore it here with `funk state restore --archive URL --take-over`. \
    To continue the archive with this cluster as it is, run `funk state archive URL --take-over`";

impl Archive {
    /// The newest header that is intact. `last` is the highest number that a segment has had.
    pub(super) async fn newest_header(
        &self,
        bases: &[Base],
        mut last: u64,
    ) -> Result<Option<Header>> {
        while last > 0 {
            match intact(self.header(last).await)? {
                Ok(header) => return Ok(Some(header)),
                Err(_) => last = self.previous_number(last).await?,
            }
        }
        for base in bases.iter().rev() {
            if let Ok(manifest) = intact::<Manifest>(self.read(&base.name()).await)? {
                return Ok(Some(manifest.before));
            }
        }
        Ok(None)
    }

    /// The highest number that a segment has had, and the newest header that is intact.
    async fn end(&self) -> Result<(u64, Option<Header>)> {
        let bases = self.bases().await?;
        let last = self.last_number(&bases, 0).await?;
        Ok((last, self.newest_header(&bases, last).await?))
    }

    /// The cluster that has had a timeline. `None` if its label is damaged, or if release 0.1.3 has archived it.
    pub(super) async fn source_of(&self, timeline: u64) -> Result<Option<Source>> {
        let label = self.label_of(timeline).await?;
        Ok(label.map(|Label { cluster, store }| Source { cluster, store }))
    }

    async fn label_of(&self, timeline: u64) -> Result<Option<Label>> {
        Ok(intact(self.read(&label(timeline)).await)?.ok())
    }

    /// Records which cluster has the present timeline.
    pub(super) async fn write_label(&self, client: &EntityClient) -> Result<()> {
        let identity = feed::identity(client).await?;
        if let Some(name) = identity.timeline.map(label) {
            let (cluster, store) = (identity.cluster, identity.store);
            let object = format::seal(&name, &Label { cluster, store });
            self.create(&name, object).await?;
        }
        Ok(())
    }

    /// Whether a cluster may write the segment that follows this one.
    async fn is_owner(&self, newest: &Header, client: &EntityClient) -> Result<bool> {
        let identity = feed::identity(client).await?;
        let timeline = newest.end.timeline;
        let is_current = |position: &Point| {
            position.timeline == timeline
                && (*position >= newest.start || mutated(Mutant::StaleStoreKeepsArchive))
        };
        if identity.timeline == Some(timeline) {
            return Ok(true);
        }
        let label = self.label_of(timeline).await?;
        let stores = label.and_then(|label| label.store).zip(identity.store);
        let is_dump =
            stores.is_some_and(|(first, own)| first != own) && !mutated(Mutant::DumpTakesArchive);
        if !is_dump && identity.positions.iter().any(is_current) {
            return Ok(true);
        }
        if label.map(|label| label.cluster) != Some(identity.cluster) {
            return Ok(mutated(Mutant::CopyTakesArchive));
        }
        let is_blank = identity.positions.is_empty() && !identity.has_rows;
        Ok(!is_blank
            || mutated(Mutant::EmptyStoreKeepsArchive)
            || self.fullest_window().await?.is_none())
    }

    /// Fails unless the cluster may write the segment that follows `newest`.
    pub(super) async fn check_owner(
        &self,
        newest: &Header,
        head: &Head,
        client: &EntityClient,
    ) -> Result<()> {
        let name = &newest.cluster;
        if *name != head.cluster {
            return Err(ArchiveError::Invalid(format!(
                "the archive belongs to the cluster {name:?}; give each cluster its own URL"
            )));
        }
        if newest.end.timeline == head.end.timeline || self.is_owner(newest, client).await? {
            return Ok(());
        }
        let source = self.source_of(newest.end.timeline).await?;
        let id = source.map(|source| format!(" with the id {}", source.cluster));
        Err(ArchiveError::NotOwner(format!(
            "the archive belongs to the cluster {name:?}{}, and this cluster is a copy or has come back empty. {ADVICE}",
            id.unwrap_or_default()
        )))
    }

    /// Returns whether an archiver of this cluster would continue the archive. An empty archive belongs to any cluster.
    ///
    /// # Errors
    ///
    /// If the bucket or the cluster is unavailable.
    pub async fn belongs_to(&self, client: &EntityClient) -> Result<bool> {
        match self.end().await? {
            (_, Some(newest)) => self.is_owner(&newest, client).await,
            (_, None) => Ok(true),
        }
    }

    /// Watches the archive for three seconds, and returns whether an archiver has added to it.
    ///
    /// # Errors
    ///
    /// If the bucket is unavailable.
    pub async fn is_being_written(&self) -> Result<bool> {
        let last = self.last_number(&self.bases().await?, 0).await?;
        Environment::current().sleep(TAKEOVER_TIMEOUT).await;
        Ok(self.last_number(&[], last).await? > last)
    }

    /// Passes the archive to this cluster, whose archivers can then continue it after a gap. Archivers of the former owner stop.
    ///
    /// Earlier times stay available. To make sure that the former owner is gone, first ask whether the archive
    /// [is being written](Self::is_being_written).
    ///
    /// # Errors
    ///
    /// If the bucket or the cluster is unavailable, or the feed is off. It can be repeated.
    pub async fn take_over(&self, client: &EntityClient) -> Result<()> {
        loop {
            let head = feed::head(client).await?;
            let (last, newest) = self.end().await?;
            let is_other = |newest: &Header| newest.end.timeline != head.end.timeline;
            let Some(newest) = newest.filter(is_other) else {
                return Ok(());
            };
            self.write_label(client).await?;
            let time_ms = start_ms(newest.time_ms, head.time_ms, None);
            let name = numbered(SEGMENTS, last + 1);
            let object = format::seal(&name, &Segment::first(last + 1, &head, time_ms));
            if self.create(&name, object).await? {
                return Ok(());
            }
        }
    }
}
