//! `URL/schedule`: checks the times of a repeating timer, or sets one for any entity.

use funk_state::EntityClient;
use funk_state::internal::blob::KindName;

use super::fault::Fault;
use super::protocol::repeat;
use super::query::{Query, name};
use super::reply::Reply;

/// `GET URL/schedule`. Wrong times get 422, which tells them from a wrong request.
pub(super) fn check_schedule(query: &str) -> Result<Reply, Fault> {
    repeat(Query::new(query)?, b"")
        .map(|_| Reply::Done)
        .map_err(|mut fault| {
            if fault.is_bad_input {
                fault.status = http::StatusCode::UNPROCESSABLE_ENTITY;
            }
            fault
        })
}

/// `PUT URL/schedule`.
pub(super) async fn set_schedule(
    client: &EntityClient,
    has_timers: impl FnOnce(&KindName) -> bool,
    query: &str,
) -> Result<Reply, Fault> {
    let mut query = Query::new(query)?;
    let kind = query.kind()?;
    let key = query.key()?;
    let timer = name(&String::from_utf8_lossy(
        &query.bytes("timer").unwrap_or_default(),
    ))?;
    if !has_timers(&kind) {
        return Err(Fault::invalid("timers need `funk proxy --timer PATH`"));
    }
    client
        .set_repeating_timer(kind.as_str(), key, &timer, repeat(query, b"")?)
        .await?;
    Ok(Reply::Done)
}
