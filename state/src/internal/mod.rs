//! What `funk-proxy`, `funk state`, the console, the simulator and the fuzzer need beyond the public API. Not covered by semantic versioning.
//!
//! `Entities::serve_logs`, `Store::control` and the methods of `EntityClient` that only `funk state` calls are hidden too. They are defined
//! beside the private code that they use.

#[cfg(feature = "http")]
pub mod blob;
pub mod feed;
pub mod fuzzing;
pub mod lineage;
#[cfg(feature = "http")]
pub mod rerun;
pub mod time;

pub use crate::format::runs::plain_name;
pub use crate::operator::export::FailingTimer;
pub use crate::operator::job_notes::{FailedJob, UnreadSignals};
pub use crate::operator::jobs::repair_listed_job;
pub use crate::operator::parts::FailingMessage;
pub use crate::operator::rejected::RejectedMessage;
pub use crate::operator::top::{KeyActivity, KindActivity, Top};
pub use crate::operator::usage::{KeyUsage, Space, Usage};
pub use crate::operator::waiting::WaitingMessages;
pub use crate::operator::{archive, compaction, import, views};
pub use crate::store::disk::format_1::rewrite_in_format_1;
pub use crate::types::activity::Activity;
pub use crate::wire::JobRepair;
