//! Handles the messages by which parents and children reach each other (rules W34 and W35). No program sees them.

use funk::OwnedShard;

use super::Scheduler;
use crate::engine::inbox::Duty;
use crate::format::head::StoredMessage;
use crate::format::key_type::KeyType;
use crate::format::record::RecordKey;
use crate::format::runs::Message;
use crate::shell::transaction::{Commit, Transaction};
use crate::types::error::Error;

impl Scheduler {
    pub(super) async fn handle_for_run(
        &self,
        owned: OwnedShard,
        entity: &RecordKey,
        duty: &Duty,
        message: &StoredMessage,
    ) -> Result<(), Error> {
        let mut message: Message = postcard::from_bytes(&message.body.data)
            .map_err(|_| Error::invalid("the message of a run is corrupt"))?;
        if let Message::Forget { work, .. } = &mut message
            && self.ask_caller(work.clone()).await == Some(false)
        {
            *work = None;
        }
        let records = &self.records;
        let mut transaction = Transaction::open(records, owned, entity, Some(duty)).await?;
        let mut steps = transaction.draft_mut().steps(records);
        // The step asks under the entity's lock, so it finds what this transaction commits.
        if let Some((id, step)) = steps.receive(message).await?
            && let record = entity.part(KeyType::Job, &id.0.to_be_bytes())
            && let Some(attempt) = self.running.attempt(&record)
        {
            attempt.update(|state| state.wake_child(&step));
        }
        let commit = Commit::for_duty(Some(duty));
        transaction.commit(records, commit).await
    }
}
