//! The entities that jobs call, and send messages to. Each has the key of its job's entity.

use funk_cluster::{Entity, Kind, Message};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub(crate) struct Credit(pub(crate) String);

impl Message for Credit {
    type Reply = ();
}

/// Asks for the texts of all credits.
#[derive(Serialize, Deserialize)]
pub(crate) struct Statement;

impl Message for Statement {
    type Reply = Vec<String>;
}

pub(crate) fn kind() -> Kind<Vec<String>> {
    Kind::new("bank")
        .on(async |mut bank: Entity<Vec<String>>, Credit(text)| bank.push(text))
        .on(async |bank: Entity<Vec<String>>, _: Statement| bank.to_vec())
}
