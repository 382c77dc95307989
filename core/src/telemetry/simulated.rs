//! Reports a program's calls and proposals to a simulation on the same thread. In production each costs one read of a thread-local
//! variable.

use funk_history::copies::{Part, Reader};
use funk_history::trace::{self, Activity, Called, Handler, Source, Stage, Trace};

use crate::types::call::{Answer, CallError, ProposeError, Proposed, Request, Target};
use crate::types::ids::{Epoch, ShardId};

/// Carries the requests that `funk-http` forwards. Those are reported as routes.
const HTTP_SERVICE: &str = "http";

/// Whether a service belongs to another crate of this library, which reports its handlers itself.
pub(crate) fn is_of_library(service: &str) -> bool {
    service.starts_with("funk.")
}

/// A call, from its caller's side.
pub(crate) struct Call {
    /// `None` if the call is not reported.
    key: Option<String>,
}

impl Call {
    #[inline]
    pub(crate) fn begin(request: &Request) -> Self {
        let is_reported = trace::is_observed()
            && !is_of_library(&request.service)
            && request.service != HTTP_SERVICE;
        let key = is_reported.then(|| match &request.target {
            Target::Key(key) => String::from_utf8_lossy(key).into_owned(),
            Target::Shard(shard) => format!("shard {shard}"),
        });
        Self { key }
    }

    #[inline]
    pub(crate) fn end(self, result: &Result<Answer, CallError>) {
        let Some(key) = self.key else { return };
        trace::called(|| match result {
            Ok(answer) => (key, Called::Answered(answer.owner.to_string())),
            Err(error) => (key, Called::Failed(error.to_string())),
        });
    }
}

/// Reports that an entry is proposed, under the guard of a shard if there is one.
pub(crate) fn begin_proposal(
    guard: Option<(ShardId, Epoch)>,
    entry: &[u8],
    reader: Reader,
) -> Trace {
    Trace::begin(|| Activity {
        shards: Vec::from_iter(guard.map(|(shard, epoch)| (shard.0, Some(epoch.0)))),
        detail: format!("with {}", reader.show(Part::Entry, entry)),
        ..Handler::new(Source::Proposal, "", "").on(b"", 1)
    })
}

pub(crate) fn end_proposal(trace: &Trace, result: &Result<Proposed, ProposeError>) {
    trace.note(|| match result {
        Ok(proposed) => Stage::Ended(format!("is applied as entry {}", proposed.index)),
        Err(error) => Stage::Failed(error.to_string()),
    });
}
