//! The owner's side of the call that starts a run (rule W34).

use funk::OwnedShard;

use super::Server;
use crate::format::record::RecordKey;
use crate::format::runs::function_of;
use crate::shell::transaction::{Commit, Transaction};
use crate::types::error::Error;
use crate::wire::runs::StartRun;

impl Server {
    pub(super) async fn start_run(
        &self,
        owned: OwnedShard,
        key: &[u8],
        StartRun { kind, job, run }: StartRun,
    ) -> Result<(), Error> {
        let records = &self.shell.records;
        self.shell.kinds.by_name(&kind)?;
        self.shell.gateway.check_runs()?;
        function_of(&job).ok_or_else(|| Error::invalid("this is not the name of a run"))?;
        let entity = RecordKey::checked(&kind, key)?;
        let mut transaction = Transaction::open(records, owned, &entity, None).await?;
        let mut steps = transaction.draft_mut().steps(records);
        let started = steps.start_run(&job, run).await;
        // Also without a change: the run that it has found may not be durable yet.
        transaction.commit(records, Commit::default()).await?;
        started
    }
}
