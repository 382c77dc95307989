//! The parameters, names and times in the URLs of the state protocol.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use funk_state::internal::blob::{KindName, TraceContext};
use percent_encoding::percent_decode_str;

use super::fault::Fault;

pub(super) const TIME_USAGE: &str =
    "give the time as ?after=SECONDS or ?at=SECONDS since 1970, and without a body";

/// The parameters that have not been taken yet.
pub(super) struct Query<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> Query<'a> {
    pub(super) fn new(query: &'a str) -> Result<Self, Fault> {
        let mut parameters = BTreeMap::new();
        for pair in query.split_terminator('&') {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            if parameters.insert(name, value).is_some() {
                return Err(Fault::invalid(&format!(
                    "the parameter {name:?} is repeated"
                )));
            }
        }
        Ok(Self(parameters))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes a parameter without decoding it.
    pub(super) fn raw(&mut self, name: &str) -> Option<&'a str> {
        self.0.remove(name)
    }

    pub(super) fn bytes(&mut self, name: &str) -> Option<Vec<u8>> {
        Some(percent_decode_str(&self.0.remove(name)?.replace('+', " ")).collect())
    }

    pub(super) fn key(&mut self) -> Result<Vec<u8>, Fault> {
        self.bytes("key")
            .filter(|key| !key.is_empty())
            .ok_or_else(|| Fault::invalid("it needs ?key=KEY"))
    }

    pub(super) fn trace(&mut self) -> Option<Box<TraceContext>> {
        Some(Box::new(TraceContext::parse(&self.bytes("trace")?)))
    }

    /// `proxy` by default.
    pub(super) fn kind(&mut self) -> Result<KindName, Fault> {
        let kind = self.0.remove("kind").map(str::parse).transpose();
        kind.map(Option::unwrap_or_default)
            .map_err(|reason: String| Fault::invalid(&reason))
    }

    pub(super) fn parse<T: FromStr>(&mut self, name: &str) -> Result<Option<T>, Fault> {
        let parsed = self.0.remove(name).map(str::parse).transpose();
        parsed.map_err(|_| {
            Fault::invalid(&format!(
                "the parameter `{name}` must be a {}",
                std::any::type_name::<T>()
                    .rsplit("::")
                    .next()
                    .unwrap_or_default()
            ))
        })
    }

    /// The time since 1970 that its only parameter names.
    pub(super) fn due_time(&self, now: Duration) -> Option<Duration> {
        match self.0.first_key_value().filter(|_| self.0.len() == 1)? {
            (&"after", seconds) => now.checked_add(duration(seconds)?),
            (&"at", seconds) => duration(seconds),
            _ => None,
        }
    }

    /// A misspelt parameter must not turn a trim into a deletion.
    pub(super) fn end(self) -> Result<(), Fault> {
        self.0.keys().next().map_or(Ok(()), |name| {
            Err(Fault::invalid(&format!(
                "the parameter {name:?} is unexpected here"
            )))
        })
    }
}

/// A negative delay, as from a subtraction of times, is none.
pub(super) fn duration(seconds: &str) -> Option<Duration> {
    let seconds = seconds
        .parse()
        .ok()
        .filter(|seconds: &f64| seconds.is_finite())?;
    Duration::try_from_secs_f64(seconds.max(0.0)).ok()
}

/// Names are used as they are written, here and in headers.
pub(super) fn name(text: &str) -> Result<String, Fault> {
    match !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(text.to_owned()),
        false => Err(Fault::invalid(
            "a name must be one or more visible ASCII characters",
        )),
    }
}
