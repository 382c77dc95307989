//! [`Repeat`]: when a repeating timer fires.

use std::time::Duration;

use crate::format::repeat::Rule;
use crate::types::error::Error;

/// When a [repeating timer](crate::Entity::set_repeating_timer) fires.
///
/// ```
/// use std::time::Duration;
///
/// use funk_state::{Entity, Error, Repeat};
///
/// async fn subscribe(mut account: Entity<u64>) -> Result<(), Error> {
///     account.set_repeating_timer("poll", Repeat::every(Duration::from_secs(60)));
///     account.set_repeating_timer("report", Repeat::cron("30 9 * * MON-FRI", "Europe/Berlin")?);
///     Ok(())
/// }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Repeat(pub(crate) Rule);

impl Repeat {
    /// At each multiple of `interval` after the timer was set. The time that its handler takes does not shift the later ones.
    ///
    /// A request that sets an interval below [`MIN_TIMER_INTERVAL`](crate::limits::MIN_TIMER_INTERVAL) fails.
    pub fn every(interval: Duration) -> Self {
        let interval_ms = crate::later(0, interval);
        Self(Rule::Every { interval_ms })
    }

    /// At the times of a cron expression, in a time zone such as `Europe/Berlin` or `UTC`.
    ///
    /// The fields are minute, hour, day of the month, month and weekday. If there are six, the first is the second. A time of day
    /// fires once even if daylight saving time skips or repeats it. The time zones are compiled in.
    ///
    /// # Errors
    ///
    /// If the expression is malformed, is too long or never matches, or the zone is unknown.
    pub fn cron(expression: &str, zone: &str) -> Result<Self, Error> {
        Rule::cron(expression, zone).map(Self)
    }
}
