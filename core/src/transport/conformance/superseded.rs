//! The case of [`Part::Superseded`](super::Part::Superseded).

use bytes::Bytes;

use super::{
    CLUSTER, Checked, Fixture, Node, ROUNDS, SILENCE, ensure, is_served, refusal,
    send_until_received, stays_silent,
};
use crate::runtime::Environment;
use crate::transport::Incoming;

pub(super) async fn an_older_run_is_refused_and_told_so(fixture: &dyn Fixture) -> Checked {
    let mut alice = Node::start(fixture, "alice").await;
    let mut older = Node::start(fixture, "bob").await;
    let mut newer = Node::start_as(fixture, "bob", 2, CLUSTER, None).await;
    send_until_received(&newer, &mut alice, &Bytes::from_static(b"I am new")).await;

    let mut notice = None;
    for _ in 0..ROUNDS {
        refusal(&older, &alice.addr()).await?;
        notice = Environment::current().timeout(SILENCE, older.next()).await;
        if notice.is_some() {
            break;
        }
    }
    let Some(Incoming::Superseded { by }) = notice else {
        return Err("the older run was refused, but got no `Superseded`".to_owned());
    };
    let is_right = by.is_none_or(|by| by == newer.instance.boot);
    ensure(is_right, "`Superseded` names the wrong incarnation")?;

    let late = Bytes::from_static(b"I am old");
    older.send(&alice.addr(), &late);
    let arrives = async { while alice.datagram().await.1 != late {} };
    ensure(stays_silent(arrives).await, "the older run was heard")?;
    let is_undisturbed = newer.incoming.try_recv().is_err();
    ensure(is_undisturbed, "the newer run was superseded, too")?;
    is_served(&newer, &mut alice).await
}
