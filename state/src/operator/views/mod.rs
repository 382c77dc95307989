//! The reads behind the console. Each costs a bounded amount of work, changes nothing, and has the program's terms instead of stored rows.
//!
//! All of them need an operator's certificate.

mod entity;
mod history;
mod lists;
mod page;
mod reader;
mod timeline;
mod value;

pub use super::past_jobs::{Happening, JobEvent, PastJob, PastJobs, past_jobs};
pub use entity::{Collection, Item, Message, Rejected, Summary};
pub use entity::{entries, items, messages, rejected, summary};
pub use history::{Change, History, history};
pub use lists::{
    Inbox, Listed, failing_timers, inboxes, jobs, kept_jobs, keys, kinds, rejecting,
    reported_rejecting, unread_jobs,
};
pub use page::Page;
pub(super) use reader::Reader;
pub use timeline::{Timeline, timeline};
pub use value::Shown;
