//! Keeps a restore that is run again from undoing what came after it (rule A13).

use funk_state::internal::archive::format_time;
use funk_state::internal::lineage::{Data, Lineage, Request, Restore, Service};
use serde_json::json;

use crate::failure::Failure;
use crate::output::errln;

pub(super) fn parse_id(text: &str) -> Result<u64, String> {
    let id = u64::from_str_radix(text, 16).ok();
    id.ok_or_else(|| "it is no id of a restore; without --again, the command prints it".to_owned())
}

/// Decides whether a restore may run.
pub(super) struct Guard {
    pub(super) request: Request,
    /// Whether it asks for the whole cluster, as it is at the end of an archive.
    pub(super) is_latest: bool,
    /// The command that repeats it on purpose, without `--again`.
    pub(super) command: String,
    pub(super) takes_over: bool,
    pub(super) json: bool,
}

/// What a restore must do.
pub(super) enum Verdict {
    Run,
    /// The cluster has this data as a copy, so only the takeover remains.
    TakeOver(Data),
    /// Nothing, but to exit with this status.
    Stop(u8),
}

impl Guard {
    /// Without `data`, it stops only a restore whose outcome does not depend on that.
    pub(super) fn check(&self, lineage: &Lineage, data: Option<Data>) -> Result<Verdict, Failure> {
        let again = self.request.again;
        let Some(earlier) = lineage.repeated_by(&self.request, data) else {
            return match again.zip(data) {
                Some((id, _)) => Err(Failure::error(format!(
                    "the cluster has had no restore {id:016x} with these arguments or this data; leave out --again. Nothing has changed"
                ))),
                None => Ok(Verdict::Run),
            };
        };
        // The archive's end is then a state of this cluster itself.
        let is_in_place = Some(earlier.data) == data || (self.is_latest && !earlier.is_copy);
        if again == Some(earlier.id) || (data.is_none() && (!is_in_place || again.is_some())) {
            return Ok(Verdict::Run);
        }
        let problem = if again.is_some() && again != earlier.request.again {
            Some("--again does not name the newest such restore".to_owned())
        } else if lineage.service == Service::Closed {
            Some("the cluster serves no entities now; see `funk status`".to_owned())
        } else if !is_in_place {
            Some("its arguments now name other data".to_owned())
        } else if earlier.missed_keys > 0 {
            Some(format!("it has left out {} keys", earlier.missed_keys))
        } else if !(self.takes_over && earlier.is_copy) {
            None
        } else if lineage.is_newest(earlier) {
            return Ok(Verdict::TakeOver(earlier.data));
        } else {
            Some("another restore has replaced that copy, so it cannot be taken over".to_owned())
        };
        self.report(earlier, problem).map(Verdict::Stop)
    }

    fn report(&self, earlier: &Restore, problem: Option<String>) -> Result<u8, Failure> {
        let id = format!("{:016x}", earlier.id);
        let done = format!(
            "this restore was completed at {}, with the data of {}",
            format_time(earlier.finished_ms),
            format_time(earlier.data.taken_ms)
        );
        match &problem {
            Some(problem) => errln!("funk state: {done}, but {problem}. Nothing has changed"),
            None if self.json => {
                _ = crate::write_out([json!({
                    "repeated": true,
                    "id": id,
                    "finished_ms": earlier.finished_ms,
                    "taken_ms": earlier.data.taken_ms,
                })
                .to_string()])?
            }
            None => _ = crate::write_out([format!("{done}. Nothing has changed")])?,
        }
        errln!(
            "restoring again would discard later changes. If you want that, take a backup, and run `{} --again {id}`",
            self.command
        );
        Ok(problem.is_some().into())
    }
}
