//! Stores the errors of steps, and raises them again in later attempts (rule W6).

use std::error::Error as StdError;
use std::io;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::api::kind::BoxError;
use crate::format::steps::StoredError;
use crate::types::error::Error;
use crate::types::limits::MAX_STEP_ERROR_BYTES;
use crate::types::retry::{GiveUp, shortened};

/// The error of a step as its job gets it, unless its type was [registered](crate::Kind::step_error). It has the original's text.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct StepError {
    message: String,
}

/// The error of a try that has exceeded its [timeout](crate::StepOptions::timeout). Later attempts get it with this type.
#[derive(Clone, Debug, thiserror::Error, Serialize, Deserialize)]
#[error("the try has timed out after {timeout:?}")]
#[non_exhaustive]
pub struct StepTimeout {
    /// How long the try was allowed to take.
    pub timeout: Duration,
}

pub(super) fn causes(error: &BoxError) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    let first: &(dyn StdError + 'static) = &**error;
    std::iter::successors(Some(first), |&error| error.source())
}

pub(super) fn reason_to_give_up(error: &BoxError) -> Option<String> {
    causes(error)
        .find(|cause| cause.is::<GiveUp>())
        .map(ToString::to_string)
}

/// The text of the error of a step whose future the job has dropped.
const CUT_OFF: &str = "an earlier attempt has cut this step off";

/// Its data is for how many milliseconds the step had run.
pub(super) fn cut_off(after: Duration) -> StoredError {
    StoredError {
        message: CUT_OFF.to_owned(),
        data: after.as_millis().to_string(),
        is_cut_off: true,
        ..StoredError::default()
    }
}

pub(super) fn cut_off_after(stored: &StoredError) -> Option<Duration> {
    stored.data.parse().ok().map(Duration::from_millis)
}

struct ErrorType {
    /// Stored with each error.
    name: &'static str,
    store: fn(&BoxError) -> Option<Value>,
    load: fn(Value) -> Option<BoxError>,
}

/// The types of errors that later attempts get as they were. The one that was added last is tried first.
pub(crate) struct ErrorTypes(Vec<ErrorType>);

fn load_io(stored: Value) -> Option<BoxError> {
    use io::ErrorKind::*;
    let (name, message): (String, String) = serde_json::from_value(stored).ok()?;
    // The standard library cannot list the kinds. These have no error number.
    let plain = [InvalidData, UnexpectedEof, WriteZero, Other];
    let numbered = (1..200).map(|number| io::Error::from_raw_os_error(number).kind());
    let kind = numbered
        .chain(plain)
        .find(|kind| format!("{kind:?}") == name);
    Some(io::Error::new(kind.unwrap_or(Other), message).into())
}

impl ErrorTypes {
    pub(super) fn new() -> Self {
        let mut types = Self(vec![
            ErrorType {
                name: "funk.GiveUp",
                store: |error| Some(shortened(&reason_to_give_up(error)?).into()),
                load: |reason| Some(GiveUp::new(reason.as_str()?).into()),
            },
            ErrorType {
                name: "funk.io",
                store: |error| {
                    Some(
                        [
                            format!("{:?}", error.downcast_ref::<io::Error>()?.kind()),
                            error.to_string(),
                        ]
                        .into(),
                    )
                },
                load: load_io,
            },
        ]);
        types.add::<Error>("funk.Error");
        types.add::<StepTimeout>("funk.StepTimeout");
        types
    }

    pub(crate) fn add<E: StdError + Serialize + DeserializeOwned + Send + Sync + 'static>(
        &mut self,
        name: &'static str,
    ) {
        assert!(
            self.0.iter().all(|other| other.name != name),
            "two types of errors are called {name:?}"
        );
        self.0.push(ErrorType {
            name,
            store: |error| serde_json::to_value(error.downcast_ref::<E>()?).ok(),
            load: |stored| Some(serde_json::from_value::<E>(stored).ok()?.into()),
        });
    }

    pub(super) fn store(&self, error: &BoxError) -> StoredError {
        let typed = self
            .0
            .iter()
            .rev()
            .find_map(|known| serde_json::to_string(&(known.name, (known.store)(error)?)).ok());
        StoredError {
            message: shortened(&error.to_string()),
            data: typed
                .filter(|data| data.len() <= MAX_STEP_ERROR_BYTES)
                .unwrap_or_default(),
            ..StoredError::default()
        }
    }

    /// `None` if another version of the program has stored a type that this one cannot read.
    pub(super) fn load(&self, StoredError { message, data, .. }: StoredError) -> Option<BoxError> {
        if data.is_empty() {
            return Some(StepError { message }.into());
        }
        let (name, stored): (String, Value) = serde_json::from_str(&data).ok()?;
        (self.0.iter().find(|known| known.name == name)?.load)(stored)
    }
}

/// The latest error that a step has given to the job.
pub(super) struct Raised {
    pub(super) step: String,
    /// `None` if the job has cut the step off.
    pub(super) text: Option<String>,
    /// Tells errors with equal texts apart, such as the timeouts of parallel steps.
    pub(super) address: usize,
}

/// Where a boxed error is. That stays the same while it is passed on or wrapped.
pub(super) fn address_of(error: &(dyn StdError + 'static)) -> usize {
    std::ptr::from_ref(error).addr()
}
