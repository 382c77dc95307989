//! What it costs a small typed call to send and compare the forms of its message and its reply.

use funk::internal::{decode_checked, encode_checked};
use funk::typed::{Handle, Keeper, Message, Typed};
use funk::{AcquireError, Cluster, OwnedShard, Request, ServiceRequest};
use serde::{Deserialize, Serialize};

use crate::Failure;
use crate::compare::Bench;
use crate::world::{World, time_each};

const SERVICE: &str = "stock";
const TURNS: usize = 31;
const RIVAL: &str = "one without its form";

#[derive(Serialize, Deserialize)]
struct Reserve {
    item: u64,
    count: u32,
}

impl Message for Reserve {
    type Reply = Result<u32, String>;
}

const RESERVE: Reserve = Reserve { item: 7, count: 2 };

struct Stock;

impl Keeper for Stock {
    type State = ();

    async fn open(&self, _: OwnedShard) -> Result<(), AcquireError> {
        Ok(())
    }
}

impl Handle<Reserve> for Stock {
    async fn handle(&self, (): &(), reserve: Reserve, _: &ServiceRequest) -> Result<u32, String> {
        Ok(reserve.count)
    }
}

type Caller = (Cluster, bytes::Bytes);

async fn with_form((node, key): Caller) -> Result<Caller, Failure> {
    node.ask(key.clone(), RESERVE).service(SERVICE).await??;
    Ok((node, key))
}

/// Does what `ask` does in protocol version 8. The owner then sends no form either.
async fn without_form((node, key): Caller) -> Result<Caller, Failure> {
    let name = Reserve::name();
    let mut body = Vec::with_capacity(128);
    body.push(u8::try_from(name.len())?);
    body.extend(name.as_bytes());
    let request = Request::key(key.clone(), encode_checked(&RESERVE, body)?).service(SERVICE);
    let sender = node.clone();
    let answer = Box::pin(async move { sender.call(request).await }).await?;
    decode_checked::<Result<u32, String>>(&answer.body, None)??;
    Ok((node, key))
}

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    let cases = [
        ("a typed call over one hop, 1 in flight", 0, 1, 1_000),
        ("a typed call over one hop, 32 in flight", 0, 32, 4_000),
        ("a local typed call, 1 in flight", 1, 1, 20_000),
    ];
    let is_wanted = |what| bench.wants(&format!("{what}, beside {RIVAL}"));
    if !cases.iter().any(|(what, ..)| is_wanted(*what)) {
        return Ok(());
    }
    let service = || Typed::new(Stock).handles::<Reserve>();
    let world = World::of(2, |_, node| node.named_service(SERVICE, service())).await?;
    let key = bytes::Bytes::from(world.key());
    for (what, node, in_flight, count) in cases {
        let begin = async || Ok((world.nodes[node].clone(), key.clone()));
        let ours = async || Ok(time_each(count, in_flight, &begin, with_form).await?.each);
        let theirs = async || {
            Ok(time_each(count, in_flight, &begin, without_form)
                .await?
                .each)
        };
        bench
            .compare(what.to_owned(), TURNS, ours, RIVAL, theirs)
            .await?;
    }
    Ok(())
}
