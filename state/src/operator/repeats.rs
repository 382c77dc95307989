//! How a line of an export says that a timer repeats.

use serde::{Deserialize, Serialize};

use crate::format::record::Timer;
use crate::format::repeat::{Repetition, Rule};
use crate::types::error::Error;

/// How a timer of an [exported](crate::Exported) entity repeats. It has either `every` or `cron`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ExportedRepeat {
    /// Its interval, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<u64>,
    /// Its cron expression.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cron: Option<String>,
    /// The time zone of the expression. `None` stands for UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// When it was due, if it has failed and waits for a retry, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned: Option<u64>,
}

impl ExportedRepeat {
    pub(super) fn new(repetition: Repetition, timer: Option<&Timer>) -> Self {
        let (every, cron, zone) = match repetition.rule {
            Rule::Every { interval_ms } => (Some(interval_ms), None, None),
            Rule::Cron { expression, zone } => (None, Some(expression), Some(zone)),
        };
        let due_ms = timer.map(|timer| timer.due_ms);
        Self {
            every,
            cron,
            zone,
            planned: Some(repetition.planned_ms).filter(|ms| Some(*ms) != due_ms),
        }
    }

    /// `due_ms` is what the line has for the timer.
    pub(super) fn import(&self, name: &str, due_ms: Option<u64>) -> Result<Repetition, Error> {
        let repetition = || {
            let rule = match (self.every, &self.cron, self.zone.as_deref()) {
                (Some(interval_ms), None, None) => Rule::Every { interval_ms },
                (None, Some(expression), zone) => Rule::cron(expression, zone.unwrap_or("UTC"))?,
                _ => return Err(Error::invalid("give either `every`, or `cron` and `zone`")),
            };
            let due_ms = due_ms.ok_or_else(|| Error::invalid("give its next time in `timers`"))?;
            // A later time would make it skip all before.
            let planned_ms = self.planned.map_or(due_ms, |ms| ms.min(due_ms));
            Repetition::at(rule, crate::later(planned_ms, std::time::Duration::ZERO))
        };
        let named = |text| format!("the timer {name:?} cannot repeat: {text}");
        repetition().map_err(|error| error.map_message(named))
    }
}
