//! `funk state messages --rejected`, `resend` and `discard --rejected`.

use funk_state::EntityClient;
use funk_state::internal::RejectedMessage;
use futures_util::TryStreamExt;

use super::kind_and_key;
use super::shards::Item;
use crate::failure::Failure;

impl Item for RejectedMessage {
    fn text(&self) -> String {
        format!(
            "{} {} was rejected: {}",
            kind_and_key(&self.entity),
            self.id,
            self.reason
        )
    }
}

pub(super) enum Action {
    Resend,
    Discard,
}

/// Without an id, it takes all that the entity has now, oldest first.
pub(super) async fn take(
    entities: &EntityClient,
    kind: &str,
    key: &str,
    id: Option<u64>,
    action: Action,
) -> Result<u8, Failure> {
    let ids = match id {
        Some(id) => vec![id],
        None => {
            let all = entities.rejected_messages_of(kind, key.to_owned().into());
            all.map_ok(|message| message.id)
                .try_collect()
                .await
                .map_err(Failure::error)?
        }
    };
    let mut count = 0;
    for id in ids {
        let was_found = match action {
            Action::Resend => entities.resend_rejected(kind, key.to_owned(), id).await,
            Action::Discard => entities.discard_rejected(kind, key.to_owned(), id).await,
        };
        count += u64::from(was_found.map_err(Failure::error)?);
    }
    let subject = match count {
        0 => {
            return Err(Failure::error(
                "the entity has no such rejected message; see `funk state messages --rejected`",
            ));
        }
        1 => "the message was".to_owned(),
        _ => format!("{count} messages were"),
    };
    crate::write_out([match action {
        Action::Resend => format!("{subject} sent again"),
        Action::Discard => format!("{subject} discarded"),
    }])
}
