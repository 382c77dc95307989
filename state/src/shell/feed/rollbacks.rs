//! Notices that a database has lost what a handler has received (rule H10).

use std::time::Duration;

use bytes::Bytes;

use super::{Feed, REQUEST_TIMEOUT, unavailable};
use crate::engine::custody::{StoreId, decode, encode};
use crate::mutants::{Mutant, mutated};
use crate::types::error::Error;
use crate::types::feed::FeedError;
use crate::types::feed::position::Point;

fn point_in(register: &[u8]) -> Option<Point> {
    decode::<(StoreId, Point)>(register).map(|(_, point)| point)
}

impl Feed {
    /// Returns the point that the register has afterwards. The revision 0 only reads.
    async fn swap_end(&self, revision: u64, value: Bytes) -> Result<Option<Point>, Error> {
        let cluster = self.node.cluster()?;
        let swap = cluster.swap_register(revision, value);
        let result = self.node.environment().timeout(REQUEST_TIMEOUT, swap).await;
        result
            .ok_or_else(|| unavailable("the log did not respond in time"))?
            .map_err(unavailable)?;
        Ok(cluster.register().and_then(|new| point_in(&new.value)))
    }

    /// Writes the feed's end to the cluster's register, which does not go back with the database.
    pub(super) async fn remember_end(&self) -> Result<(), Error> {
        // The register is read first, so that a late write cannot replace a newer end.
        while self.gateway.needs_tenancy()
            && let Some(register) = self.node.cluster()?.register()
            && let Some(store) = decode::<StoreId>(&register.value)
        {
            self.ask(self.custody.check(false)).await?;
            let Some(setting) = self.custody.feed_setting() else {
                break;
            };
            let end = self.publish().await?.end.on(setting.timeline);
            let covers = |point: Point| point.timeline == end.timeline && point >= end;
            let swap = self.swap_end(register.revision, encode(&(store, end)));
            if point_in(&register.value).is_some_and(covers) || swap.await?.is_some_and(covers) {
                break;
            }
        }
        Ok(())
    }

    /// Ends the timeline unless the feed continues the end that the cluster remembers.
    pub(super) async fn check_remembered_end(&self) -> Result<(), FeedError> {
        if !self.gateway.needs_tenancy() || mutated(Mutant::HandlerMissesRollback) {
            return Ok(());
        }
        // Before the register, which gets each timeline before that begins.
        let timeline = self.timeline().await?;
        match self.swap_end(0, Bytes::new()).await? {
            None => Ok(()),
            Some(end) if end.timeline != timeline.id => Ok(self.end_timeline(timeline).await?),
            // The read ends the timeline if it must (rule H5).
            Some(end) => match self.records(end, 1, Duration::ZERO).await {
                Ok(_) | Err(FeedError::Gap(_)) => Ok(()),
                Err(error) => Err(error),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_the_register_still_name_the_store() {
        let register = [1, 1, 7, 2, 3, 4];
        let end = point_in(&register).unwrap();
        assert_eq!((end.timeline, end.offset, end.sum), (2, 3, 4));
        assert_eq!(decode(&register), Some(StoreId::Database(7)));
        assert_eq!(point_in(&register[..3]), None);
    }
}
