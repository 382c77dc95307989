//! Typed reads and writes of the bucket.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::bucket::blocking;
use super::format::{self, BASES, Base, END, Header, SEGMENTS, Segment, numbered, numbers};
use super::{Archive, ArchiveError, Result};
use crate::internal::feed::Point;
use crate::store::control::Row;

/// Most segments are small, so their reads mostly wait.
const SEGMENTS_IN_FLIGHT: usize = 16;
const PARTS_IN_FLIGHT: usize = 4;
pub(super) const MISSING: &str = "is missing";

/// Compresses on another thread, so that a base does not delay the segments.
pub(super) async fn sealed(name: &str, content: impl Serialize + Send + 'static) -> Result<Bytes> {
    let name = name.to_owned();
    Ok(blocking(move || format::seal(&name, &content)).await?)
}

pub(super) fn check_link(number: u64, header: &Header, previous: Point) -> Result<()> {
    let problem = "does not continue the segment before it";
    match header.start == previous {
        true => Ok(()),
        false => Err(ArchiveError::damaged(&numbered(SEGMENTS, number), problem)),
    }
}

impl Archive {
    pub(super) async fn create(&self, name: &str, object: Bytes) -> Result<bool> {
        let created = self.bucket.create(name, object).await;
        created.map_err(ArchiveError::Bucket)
    }

    pub(super) async fn delete(&self, names: Vec<String>) -> Result<()> {
        let deleted = self.bucket.delete(names).await;
        deleted.map_err(ArchiveError::Bucket)
    }

    /// The names whose first number is in the range. A segment at its start may be left out.
    pub(super) async fn list(&self, folder: &str, range: Range<u64>) -> Result<Vec<String>> {
        let names = numbered(folder, range.start)..numbered(folder, range.end);
        self.bucket.list(names).await.map_err(ArchiveError::Bucket)
    }

    async fn fetch(&self, name: &str) -> Result<Bytes> {
        let object = self.bucket.read(name).await.map_err(ArchiveError::Bucket)?;
        object.ok_or_else(|| ArchiveError::damaged(name, MISSING))
    }

    pub(super) async fn read<T: DeserializeOwned>(&self, name: &str) -> Result<T> {
        format::open(name, &self.fetch(name).await?)
    }

    /// Fetches ahead, and decodes one at a time.
    fn read_all<T: DeserializeOwned>(
        &self,
        names: impl Iterator<Item = String>,
        in_flight: usize,
    ) -> impl Stream<Item = Result<T>> + Unpin {
        stream::iter(names)
            .map(move |name| async move { (self.fetch(&name).await, name) })
            .buffered(in_flight)
            .map(|(object, name)| format::open(&name, &object?))
    }

    pub(super) async fn header(&self, number: u64) -> Result<Header> {
        let segment: Segment = self.read(&numbered(SEGMENTS, number)).await?;
        Ok(segment.header)
    }

    pub(super) fn segments(
        &self,
        numbers: RangeInclusive<u64>,
    ) -> impl Stream<Item = (u64, Result<Segment>)> + Unpin {
        let names = numbers.clone().map(|number| numbered(SEGMENTS, number));
        stream::iter(numbers).zip(self.read_all(names, SEGMENTS_IN_FLIGHT))
    }

    pub(super) fn parts(
        &self,
        base: Base,
        indexes: Range<usize>,
    ) -> impl Stream<Item = Result<Vec<Row>>> + Unpin {
        self.read_all(indexes.map(move |index| base.part(index)), PARTS_IN_FLIGHT)
    }

    /// In the order in which they began.
    pub(super) async fn bases(&self) -> Result<Vec<Base>> {
        let names = self.list(BASES, 0..END).await?;
        Ok(names.iter().filter_map(|name| Base::parse(name)).collect())
    }

    /// The highest number that a segment has had, which is at least `known`. The first is 1.
    pub(super) async fn last_number(&self, bases: &[Base], known: u64) -> Result<u64> {
        let known = bases.iter().map(|base| base.last).fold(known, u64::max);
        let names = self.list(SEGMENTS, known..END).await?;
        let found = names.iter().filter_map(|name| numbers::<1>(name));
        Ok(found.flatten().fold(known, u64::max))
    }
}
