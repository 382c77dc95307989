//! `funk state` and `funk recover` with a program that has entities.

use funk::{Cluster, NoState, typed::Message};
use funk_config::Config;
use funk_state::{Entities, Entity, EntityClient, Kind};
use serde_json::json;

use crate::common::{HANG, Scratch};

#[derive(serde::Serialize, serde::Deserialize)]
struct Add(u64);

impl Message for Add {
    type Reply = u64;
}

async fn add(mut counter: Entity<u64>, Add(amount): Add) -> u64 {
    *counter += amount;
    *counter
}

fn certificates(scratch: &Scratch) -> String {
    let tls = scratch.join("tls");
    scratch.funk(&["ca", "init", &tls]).succeeds();
    scratch.funk(&["ca", "issue", &tls, "n1"]).succeeds();
    scratch
        .funk(&["ca", "issue", &tls, "--operator", "admin"])
        .succeeds();
    tls
}

async fn start(scratch: &Scratch, tls: &str) -> Cluster {
    start_with_kind(scratch, tls, "note").await
}

async fn start_with_kind(scratch: &Scratch, tls: &str, kind: &'static str) -> Cluster {
    let config = Config {
        name: Some("n1".to_owned()),
        listen: Some("127.0.0.1:0".to_owned()),
        shards: Some(4),
        tls: Some(tls.into()),
        data_dir: Some(scratch.path().join("n1")),
        ..Config::default()
    };
    let entities = Entities::builder()
        .kind(Kind::new("counter").on(add))
        .kind(Kind::<String>::new(kind))
        .build();
    let node = config.load().unwrap().prepare().unwrap();
    let cluster = node
        .start(|builder| entities.install(builder))
        .await
        .unwrap();
    assert!(cluster.operational(HANG).await);
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn entities_are_imported_listed_and_exported() {
    let scratch = Scratch::new("state");
    let tls = certificates(&scratch);
    let cluster = start(&scratch, &tls).await;
    let (addr, file) = (
        cluster.local_addr().to_string(),
        scratch.join("backup.jsonl"),
    );
    let state = |arguments: &[&str]| {
        scratch.funk(
            &[
                &["state"],
                arguments,
                &["--connect", &addr, "--tls", &tls, "--client", "admin"],
            ]
            .concat(),
        )
    };
    let counter = |key: u64, value: u64| json!({"kind": "counter", "key": key.to_string(), "version": 1, "state": value});
    let note = json!({"kind": "note", "key": "a\u{1b}b", "version": 1, "state": "text", "timers": {"t": 9_000_000_000_000_u64}});
    // As an editor on Windows saves it. The later line for a key wins.
    let lines = [counter(7, 0), note.clone()]
        .into_iter()
        .chain((0..300).map(|n| counter(n, n)));
    let text: String = lines.map(|line| format!("{line}\r\n")).collect();
    std::fs::write(&file, format!("\u{feff}{text}\r\n")).unwrap();
    state(&["import", &file]).succeeds();
    scratch
        .funk(&["ca", "issue", &tls, "--client", "monitor"])
        .succeeds();
    let monitor = ["--connect", &addr, "--tls", &tls, "--client", "monitor"];
    for command in [
        &["get", "counter", "7"][..],
        &["list"],
        &["export"],
        &["import", &file],
    ] {
        let ran = scratch.funk(&[&["state"], command, &monitor].concat());
        ran.fails(1, &["only operators", "--operator"]);
        assert_eq!(ran.out, "");
    }

    assert_eq!(
        EntityClient::from(cluster.clone())
            .ask("7", Add(1))
            .deadline(HANG)
            .await,
        Ok(8)
    );
    assert_eq!(state(&["get", "counter", "7"]).json()[0]["state"], 8);
    assert_eq!(state(&["list", "note"]).succeeds(), "note a\\u{1b}b\n");
    assert_eq!(state(&["list", "--json"]).json().len(), 301);
    assert_eq!(state(&["export", "note"]).json(), [note]);
    let missing = state(&["get", "counter", "x"]);
    missing.fails(1, &["there is no counter"]);
    let hint = Vec::from_iter(missing.err.split('`').nth(1).unwrap().split(' ').skip(1));
    assert_eq!(scratch.funk(&hint).succeeds().lines().count(), 300);
    state(&["get", "cart", "7"]).fails(1, &["no kind \"cart\"", "counter"]);
    for (line, reason) in [
        ("{", "no exported entity"),
        (
            r#"{"kind":"counter","key":"7","version":1,"state":"x"}"#,
            "cannot be read",
        ),
    ] {
        std::fs::write(&file, format!("\n{line}")).unwrap();
        state(&["import", &file]).fails(1, &["line 2", reason]);
    }
    assert_eq!(
        state(&["export"])
            .json()
            .iter()
            .filter(|line| **line == counter(7, 8))
            .count(),
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_needs_a_flag_and_a_kind_must_be_registered_or_stored() {
    let scratch = Scratch::new("state-mistakes");
    let (tls, file) = (certificates(&scratch), scratch.join("lines"));
    let state = |cluster: &Cluster, arguments: &[&str]| {
        let addr = cluster.local_addr().to_string();
        scratch.funk(
            &[
                &["state"],
                arguments,
                &["--connect", &addr, "--tls", &tls, "--client", "admin"],
            ]
            .concat(),
        )
    };
    let cluster = start(&scratch, &tls).await;
    let counter = json!({"kind": "counter", "key": "a", "version": 1, "state": 1});
    let note = json!({"kind": "note", "key": "a", "timers": {"t": 9_000_000_000_000_u64}});
    std::fs::write(&file, format!("{counter}\n{note}")).unwrap();
    state(&cluster, &["import", &file]).succeeds();

    std::fs::write(
        &file,
        state(&cluster, &["list", "--json", "counter"]).succeeds(),
    )
    .unwrap();
    state(&cluster, &["import", &file]).fails(1, &["line 1", "--allow-delete"]);
    assert_eq!(state(&cluster, &["export", "counter"]).json(), [counter]);
    let deleted = state(&cluster, &["import", "--allow-delete", &file]);
    assert!(
        deleted.err.contains("0 entities imported, 1 deleted"),
        "{}",
        deleted.err
    );
    let again = state(&cluster, &["import", "--allow-delete", &file]);
    assert!(
        again.err.contains("0 deleted; 1 had no entity"),
        "{}",
        again.err
    );
    for command in ["list", "export"] {
        assert_eq!(state(&cluster, &[command, "counter"]).succeeds(), "");
        state(&cluster, &[command, "backup.jsonl"]).fails(1, &["no kind", "counter", "redirect"]);
    }

    cluster.stop().await;
    let cluster = start_with_kind(&scratch, &tls, "memo").await;
    assert_eq!(state(&cluster, &["export", "note"]).json(), [note]);
}

#[tokio::test(flavor = "multi_thread")]
async fn entities_survive_a_recovery() {
    let scratch = Scratch::new("state-recovery");
    let tls = certificates(&scratch);
    for round in 1..=3 {
        let cluster = start(&scratch, &tls).await;
        assert_eq!(
            EntityClient::from(cluster.clone())
                .ask("k", Add(1))
                .deadline(HANG)
                .await,
            Ok(round)
        );
        cluster.stop().await;
        let dir = scratch.path().join("n1");
        match round {
            1 => funk::recover::force_new_cluster_of_any(&dir).unwrap(),
            _ => funk::recover::force_new_cluster(&dir, Box::new(NoState)).unwrap(),
        };
    }
}
