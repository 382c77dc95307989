//! Typed reads and writes of the bucket.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::ops::Range;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use serde::Serialize;

use super::bucket::blocking;
use super::format::{
    self, BASES, Base, Content, END, Header, PARTS, SEGMENTS, Segment, TOO_LARGE, first_number,
    numbered, numbers,
};
use super::{Archive, ArchiveError, Damage, Result};
use crate::internal::feed::Point;
use crate::store::control::Row;

/// Most segments are small, so their reads mostly wait.
const SEGMENTS_IN_FLIGHT: usize = 16;
const PARTS_IN_FLIGHT: usize = 4;
/// One listing of S3 has so many names.
const PAGE_NAMES: u64 = 1_000;
pub(super) const MISSING: &str = "is missing";

/// `numbers` is not empty.
pub(super) fn missing_segments(numbers: Range<u64>) -> Damage {
    Damage {
        object: numbered(SEGMENTS, numbers.start),
        problem: MISSING,
        following: numbers.end - numbers.start - 1,
    }
}

/// Begins just before the first of these segments, because a bucket may leave out the start of a range.
fn segment_names(numbers: Range<u64>) -> Range<String> {
    let start = numbered(SEGMENTS, numbers.start.saturating_sub(1)) + "z";
    start..numbered(SEGMENTS, numbers.end)
}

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
    /// Returns whether the name was free.
    pub(super) async fn create(&self, name: &str, object: Bytes) -> Result<bool> {
        let mut attempts = 0;
        let created = self.retries.send(|| {
            attempts += 1;
            self.bucket.create(name, object.clone())
        });
        let is_created = created.await.map_err(ArchiveError::Bucket)?;
        // An attempt whose response was lost may have created it.
        Ok(is_created || (attempts > 1 && self.fetch(name).await? == object))
    }

    /// Creates an object that exists already, and returns whether the bucket has accepted that.
    pub(super) async fn overwrites(&self, name: &str, object: Bytes) -> Result<bool> {
        let created = self
            .retries
            .send(|| self.bucket.create(name, object.clone()));
        created.await.map_err(ArchiveError::Bucket)
    }

    pub(super) async fn delete(&self, names: Vec<String>) -> Result<()> {
        let deleted = self.retries.send(|| self.bucket.delete(names.clone()));
        deleted.await.map_err(ArchiveError::Bucket)
    }

    async fn list_names(&self, names: Range<String>) -> Result<Vec<String>> {
        let listed = self.retries.send(|| self.bucket.list(names.clone()));
        listed.await.map_err(ArchiveError::Bucket)
    }

    /// The names whose first number is in the range. A segment at its start may be left out.
    pub(super) async fn list(&self, folder: &str, range: Range<u64>) -> Result<Vec<String>> {
        self.list_names(numbered(folder, range.start)..numbered(folder, range.end))
            .await
    }

    /// The numbers of the segments that exist. The range is not empty, and begins at 1 or later.
    pub(super) async fn list_segments(&self, range: Range<u64>) -> Result<Vec<u64>> {
        let names = self.list_names(segment_names(range)).await?;
        let found = names.iter().filter_map(|name| numbers::<1>(name));
        Ok(found.flatten().collect())
    }

    /// The first number in such a range with which any name begins.
    pub(super) async fn first_segment_in(&self, range: Range<u64>) -> Result<Option<u64>> {
        let names = segment_names(range.clone());
        let first = self.retries.send(|| self.bucket.first(names.clone()));
        let first = first.await.map_err(ArchiveError::Bucket)?;
        // Whatever else is in the folder, a search must advance.
        let number = |name: String| first_number(&name).filter(|number| range.contains(number));
        Ok(first.map(|name| number(name).unwrap_or(range.start)))
    }

    /// The highest number below `number` that a segment has, or 0. It takes at most 41 listings, however many are missing.
    pub(super) async fn previous_number(&self, number: u64) -> Result<u64> {
        let (mut low, mut high) = (0, number.saturating_sub(PAGE_NAMES).max(1));
        if high < number
            && let Some(near) = self.list_segments(high..number).await?.pop()
        {
            return Ok(near);
        }
        while low + 1 < high {
            let middle = low.midpoint(high);
            match self.first_segment_in(middle..high).await? {
                Some(found) => low = found,
                None => high = middle,
            }
        }
        Ok(low)
    }

    /// Fails unless a listing has these parts. That saves reading all the segments of a base that is unusable.
    pub(super) async fn check_parts(
        &self,
        base: Base,
        indexes: impl Iterator<Item = usize>,
    ) -> Result<()> {
        let found = BTreeSet::from_iter(self.list(PARTS, base.first..base.first + 1).await?);
        let mut names = indexes.map(|index| base.part(index));
        match names.find(|name| !found.contains(name)) {
            Some(name) => Err(ArchiveError::damaged(&name, MISSING)),
            None => Ok(()),
        }
    }

    async fn fetch(&self, name: &str) -> Result<Bytes> {
        match self.retries.send(|| self.bucket.read(name)).await {
            Ok(object) => object.ok_or_else(|| ArchiveError::damaged(name, MISSING)),
            Err(error) if error.kind() == ErrorKind::FileTooLarge => {
                Err(ArchiveError::damaged(name, TOO_LARGE))
            }
            Err(error) => Err(ArchiveError::Bucket(error)),
        }
    }

    pub(super) async fn read<T: Content>(&self, name: &str) -> Result<T> {
        format::open(name, &self.fetch(name).await?)
    }

    /// Fetches ahead, and decodes one at a time.
    fn read_all<T: Content>(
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
        numbers: impl Iterator<Item = u64> + Clone,
    ) -> impl Stream<Item = (u64, Result<Segment>)> + Unpin {
        let names = numbers.clone().map(|number| numbered(SEGMENTS, number));
        stream::iter(numbers).zip(self.read_all(names, SEGMENTS_IN_FLIGHT))
    }

    pub(super) fn parts(
        &self,
        base: Base,
        indexes: impl Iterator<Item = usize>,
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
