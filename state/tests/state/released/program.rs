//! The program with which release f53d3f0 stored the archive. Its types and values must stay as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use axum::body::{Body, to_bytes};
use axum::{Router, http::Request, routing::post};
use funk::transport::memory::MemoryNetwork;
use funk::typed::Message;
use funk::{Cluster, ShardId, Storage};
use funk_http::{ShardLayer, Sharded, key};
use funk_state::{Entities, Entity, EntityClient, Kind};
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tower::ServiceExt;

pub(crate) const PROFILES: u8 = 12;
const SHARDS: u32 = 4;
const TIMEOUT: Duration = Duration::from_secs(120);
const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);

#[derive(Default, Debug, Serialize, Deserialize)]
pub(crate) struct Profile {
    name: String,
    numbers: (u128, i128, f64, f32),
    #[serde(skip_serializing_if = "Option::is_none")]
    coupon: Option<char>,
    scores: BTreeMap<i64, Vec<u8>>,
    tags: BTreeSet<String>,
    orders: Vec<Order>,
    #[serde(flatten)]
    plan: Plan,
    notes: Value,
}

#[derive(Debug, Serialize, Deserialize)]
enum Order {
    New,
    Placed(u8, Duration),
    Paid { cents: u32 },
}

#[derive(Default, Debug, Serialize, Deserialize)]
#[serde(tag = "plan")]
enum Plan {
    #[default]
    Free,
    Team {
        seats: u8,
    },
}

pub(crate) fn profile(n: u8) -> Profile {
    Profile {
        name: format!("\"Zoë\"\n\0🦀 {n}"),
        numbers: (u128::MAX >> n, i128::MIN >> n, -0.1 * f64::from(n), 9.99),
        coupon: (n > 3).then_some('é'),
        scores: (0..n).map(|n| (i64::MIN >> n, vec![n, 255])).collect(),
        tags: (0..n).map(|n| n.to_string()).collect(),
        orders: vec![
            Order::New,
            Order::Placed(n, CENTURY),
            Order::Paid { cents: 5 },
        ],
        plan: if n > 6 {
            Plan::Team { seats: n }
        } else {
            Plan::Free
        },
        notes: json!({"": [null, n, 1.0]}),
    }
}

/// Replaces a profile by the one with this number. The reply shows the former one.
#[derive(Serialize, Deserialize)]
pub(crate) struct Replace(pub(crate) u8);

impl Message for Replace {
    type Reply = String;
}

async fn replace(mut entity: Entity<Profile>, Replace(n): Replace) -> String {
    entity.set_timer_at("renew", UNIX_EPOCH + 2 * CENTURY);
    format!("{:?}", std::mem::replace(&mut *entity, profile(n)))
}

/// Version 1 had `euros`.
#[derive(Default, Serialize, Deserialize)]
struct Account {
    cents: u64,
    deposits: u32,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Deposit(pub(crate) u64);

impl Message for Deposit {
    type Reply = u64;
}

async fn deposit(mut account: Entity<Account>, Deposit(cents): Deposit) -> u64 {
    account.cents += cents;
    account.deposits += 1;
    account.cents
}

pub(crate) struct Program {
    pub(crate) cluster: Cluster,
    pub(crate) client: EntityClient,
    http: Sharded,
}

impl Program {
    /// A timer of an account adds 1,000 cents. Timers failed while the archive was made, so one is overdue.
    pub(crate) async fn start(dir: &Path, store: &str, timers_fail: bool) -> Self {
        let accounts = Kind::new("account")
            .version(2, |_, old| {
                Ok(json!({"cents": old["euros"].as_u64().ok_or("no euros")? * 100}))
            })
            .on(deposit)
            .on_timer(move |mut account, _| async move {
                account.cents += 1_000;
                if timers_fail {
                    Err("not yet".into())
                } else {
                    Ok(())
                }
            });
        let entities = Entities::builder()
            .kind(accounts)
            .kind(Kind::new("profile").on(replace));
        let entities = entities
            .keep_idempotency_keys(CENTURY)
            .store_url(store)
            .unwrap()
            .build();
        let node = Cluster::builder("typed", "n1")
            .transport(MemoryNetwork::new().transport())
            .bootstrap_expect(1)
            .shards(SHARDS)
            .snapshot_every(16)
            .storage(Storage::dir(dir));
        let cluster = entities.install(node).start().await.unwrap();
        assert!(cluster.operational(TIMEOUT).await);
        let handler = async |account| deposit(account, Deposit(1)).await.to_string();
        let layer = ShardLayer::new(cluster.clone(), key::path_segment(0));
        Self {
            http: entities.behind(layer, Router::new().route("/{key}", post(handler))),
            client: cluster.clone().into(),
            cluster,
        }
    }

    pub(crate) async fn ask<M: Message>(
        &self,
        key: &str,
        message: M,
        idempotency_key: &'static str,
    ) -> M::Reply {
        let ask = self.client.ask(key.to_owned(), message).deadline(TIMEOUT);
        ask.idempotency_key(idempotency_key).await.unwrap()
    }

    /// Deposits a cent over HTTP. Returns the status and the body.
    pub(crate) async fn post(&self, path: &str, idempotency_key: &str) -> (u16, String) {
        let request = Request::post(path).header("idempotency-key", idempotency_key);
        let response = self
            .http
            .clone()
            .oneshot(request.body(Body::empty()).unwrap());
        let (head, body) = response.await.unwrap().into_parts();
        let body = to_bytes(Body::new(body), usize::MAX).await.unwrap();
        (
            head.status.as_u16(),
            String::from_utf8(body.into()).unwrap(),
        )
    }

    pub(crate) async fn import(&self, lines: &str) {
        for line in lines.lines() {
            self.client
                .import(&serde_json::from_str(line).unwrap())
                .await
                .unwrap();
        }
    }

    pub(crate) async fn export(&self) -> String {
        let entities = stream::iter(0..SHARDS).flat_map(|shard| self.client.export(ShardId(shard)));
        entities
            .map(|entity| serde_json::to_string(&entity.unwrap()).unwrap() + "\n")
            .collect()
            .await
    }
}
