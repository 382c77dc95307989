//! The orders that an entity gets, and its handler of unread signals.

use std::time::Duration;

use axum::Json;
use axum::http::{Request, StatusCode};
use funk_cluster::sim::HttpClient;
use funk_cluster::{BoxError, Entity, Error, Named, UnreadSignal};
use serde_json::{Value, json};

use crate::bank::Statement;
use crate::program::Program;
use crate::world::{Flow, LEDGER, Node, World};

const MAX_ENTRIES: usize = 1_000;

/// Repeats an order until it is committed, and logs the reply. The model takes each commit for an order of its own.
pub(crate) async fn send(
    http: HttpClient,
    world: World,
    kind: String,
    key: String,
    mut commands: Vec<String>,
) {
    let response = loop {
        let request = Request::post(format!("/{kind}/{key}"))
            .header("content-type", "application/json")
            .body(json!(commands).to_string())
            .expect("the path is valid");
        match http.send(request).await {
            Ok(response) if response.body().contains("is kept") => {
                world.note(key.as_bytes(), "refused", json!({ "do": commands }));
                commands.clear();
            }
            Ok(response) => break response,
            Err(_) => {}
        }
    };
    let (status, body) = (response.status(), response.body());
    assert_eq!(status, StatusCode::OK, "{commands:?} for {key}: {body}");
    let ledger: Value = serde_json::from_str(body).expect("the reply is JSON");
    world.note(key.as_bytes(), "reply", json!({ "ledger": ledger }));
}

/// Runs the commands in one transaction, and returns the ledger.
pub(crate) async fn serve<const KIND: u8>(
    mut flow: Entity<Flow<KIND>>,
    Json(commands): Json<Vec<String>>,
) -> Result<Json<Vec<String>>, Error> {
    let node: Node = flow.dependency();
    let (entry, program) = (node.world.new_token(), node.program(flow.key()));
    let mut fields = json!({ "do": commands, "has_job": flow.has_job(&program.variant), "release": node.release });
    let entries = LEDGER.read(&flow, 0, MAX_ENTRIES).await?;
    let mut ledger = Vec::from_iter(entries.into_iter().map(|entry| entry.value));
    if !commands.is_empty() {
        fields["count"] = flow.increment().into();
    }
    let mut replies = Vec::new();
    for (index, command) in commands.iter().enumerate() {
        replies.push(obey(&mut flow, &program, command, format!("{entry}.{index}")).await?);
    }
    fields["replies"] = replies.into();
    fields["credits"] = match program.has_bank {
        true => flow.ask_ref(flow.key(), Statement).await.ok().into(),
        false => json!([]),
    };
    ledger.push(entry.clone());
    node.world.record(&mut flow, "order", entry, fields);
    Ok(Json(ledger))
}

async fn obey<const KIND: u8>(
    flow: &mut Entity<Flow<KIND>>,
    program: &Program,
    command: &str,
    value: String,
) -> Result<Value, Error> {
    let (job, policy) = (&*program.variant, program.policy());
    match command.split_once(' ').unwrap_or((command, "")) {
        ("start", _) => flow.start_job_with(job, policy),
        ("ensure", _) => flow.ensure_job_with(job, policy),
        ("abort", _) => _ = flow.abort_job(job, "an order has aborted it").await?,
        ("cancel", _) => _ = flow.cancel_job(job),
        ("expire", _) => flow.expire_after(Duration::ZERO),
        ("persist", _) => flow.cancel_expiry(),
        ("signal", name) => {
            return Ok(flow
                .signal_job(job, name, &value)
                .await?
                .is_accepted()
                .into());
        }
        ("event", name) => {
            return Ok(flow
                .send_event(job, name, &value)
                .await?
                .is_accepted()
                .into());
        }
        ("resume", _) => return Ok(flow.resume_job(job).await?.into()),
        ("take", _) => {
            let taken = flow.take_unread_signals(job).await?;
            return taken.iter().map(Named::value::<Value>).collect();
        }
        _ => panic!("there is no command {command:?}"),
    }
    Ok(Value::Null)
}

pub(crate) async fn hand_back<const KIND: u8>(
    mut flow: Entity<Flow<KIND>>,
    signal: UnreadSignal,
) -> Result<(), BoxError> {
    let Node { world, .. } = flow.dependency();
    let fields = json!({ "value": signal.value::<String>()? });
    world.record(&mut flow, "unread", world.new_token(), fields);
    Ok(())
}
