//! What an operator does in a year, in one go: nobody names a peer, and each answer is checked.

use funk_harness::ports::FixedPorts;
use serde_json::Value;

use crate::common::{Node, Scratch, all_operational, until};

/// Somebody at a terminal of the machine.
struct Operator<'a> {
    scratch: &'a Scratch,
    connect: String,
}

impl Operator<'_> {
    fn ctl(&self, words: &[&str]) -> Vec<Value> {
        let at = ["--connect", &self.connect, "--json"];
        self.scratch.funk(&[&["ctl"], words, &at].concat()).json()
    }

    fn one(&self, words: &[&str]) -> Value {
        self.ctl(words).remove(0)
    }

    /// Asks until the answer is as it should be.
    fn until(&self, words: &[&str], holds: impl Fn(&[Value]) -> bool) -> Vec<Value> {
        until(|| self.ctl(words), |answer| holds(answer))
    }

    /// Why shards moved, the latest first.
    fn reasons(&self) -> Vec<String> {
        let history = self.ctl(&["history", "--last", "1000"]);
        let reasons = history.iter().rev().map(|change| &change["reason"]);
        reasons
            .map(|reason| reason.as_str().unwrap().to_owned())
            .collect()
    }
}

#[test]
fn a_cluster_is_planned_changed_and_explained() {
    let _ports = FixedPorts::Defaults.claim();
    let scratch = Scratch::new("walkthrough");
    let start = |name: &str| scratch.node(&["--name", name]);
    let mut nodes: Vec<Node> = ["n1", "n2", "n3", "n4", "n5"].map(start).into();
    all_operational(&mut nodes);
    let operator = Operator {
        scratch: &scratch,
        connect: nodes[0].addr.to_string(),
    };
    let share = |least: u64| {
        move |nodes: &[Value]| {
            nodes
                .iter()
                .all(|node| node["shards"].as_u64() >= Some(least))
        }
    };
    assert_eq!(operator.until(&["nodes"], share(204)).len(), 5);

    // What was planned is what happens.
    let planned = operator.one(&["plan", "--with", "n6"]);
    nodes.push(start("n6"));
    nodes[5].operational();
    operator.until(&["nodes"], |nodes| nodes.len() == 6 && share(170)(nodes));
    assert_eq!(operator.reasons()[0], "n6 can take shards");
    let shards = operator.ctl(&["shards", "--node", "n6"]);
    assert_eq!(shards.len() as u64, planned["shards"]["n6"][1]);

    let shard = shards[0]["shard"].to_string();
    let pinned = operator.one(&["pin", &shard, "n2"]);
    assert_eq!(
        (&pinned["order"], &pinned["node"]),
        (&"pin".into(), &"n2".into())
    );
    let found = operator.one(&["shard", "--id", &shard]);
    assert_eq!(
        (&found["owner"], &found["from"]),
        (&"n2".into(), &"n6".into())
    );
    assert_eq!(found["reason"], format!("shard {shard} is pinned to n2"));

    // What is pinned can be pinned elsewhere, and let go.
    assert_eq!(operator.one(&["pin", &shard, "n1"])["owner"], "n1");
    operator.one(&["unpin", &shard]);
    assert_eq!(operator.one(&["orders"])["pins"], serde_json::json!({}));

    // Frozen shards stay, but not on a node that is drained.
    operator.one(&["freeze"]);
    scratch
        .funk(&["ctl", "drain", "n3", "--connect", &operator.connect])
        .succeeds();
    assert_eq!(operator.reasons()[0], "n3 is drained");
    operator.one(&["thaw"]);
    scratch
        .funk(&["ctl", "uncordon", "n3", "--connect", &operator.connect])
        .succeeds();
    operator.until(&["nodes"], share(170));

    assert_eq!(operator.one(&["step-down", "--to", "n4"])["leader"], "n4");
    let leads = |node: &&Value| node["role"] == "leader";
    let leader = operator.ctl(&["nodes"]).iter().find(leads).unwrap()["node"].clone();
    assert_eq!(leader, "n4");

    // A dead node is no member any more as soon as somebody says so.
    drop(nodes.remove(4));
    operator.one(&["remove", "n5"]);
    operator.until(&["nodes"], |nodes| {
        nodes.iter().all(|node| node["node"] != "n5")
    });
    assert!(
        operator
            .reasons()
            .contains(&"n5 does not answer".to_owned()),
        "{:?}",
        operator.reasons()
    );
    // One that runs hands its shards over, and ends well.
    operator.one(&["remove", "n6"]);
    assert_eq!(nodes.pop().unwrap().wait().code(), Some(0));
    assert_eq!(operator.reasons()[0], "n6 leaves");

    let events = operator.ctl(&["events", "--last", "1000"]);
    let led = events
        .iter()
        .any(|event| event["text"] == "leader is now n4");
    assert!(led, "{events:#?}");
    let file = scratch.join("diag.json");
    operator
        .scratch
        .funk(&[
            "ctl",
            "diag",
            "--connect",
            &operator.connect,
            "--out",
            &file,
        ])
        .succeeds();
    let report: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    let said = report["nodes"].as_array().unwrap().iter();
    assert_eq!(
        said.filter(|node| node["said"]["status"].is_object())
            .count(),
        4
    );
}

#[test]
fn only_an_operators_certificate_gives_orders() {
    let scratch = Scratch::new("operators");
    let certs = scratch.join("certs");
    scratch.funk(&["ca", "init", &certs]).succeeds();
    for (name, kind) in [
        ("n1", None),
        ("cli", Some("--client")),
        ("ops", Some("--operator")),
    ] {
        let issue = ["ca", "issue", &certs, name];
        scratch
            .funk(&[&issue[..], kind.as_slice()].concat())
            .succeeds();
    }
    let mut node = scratch.node(&["--name", "n1", "--listen", "127.0.0.1:0", "--tls", &certs]);
    node.operational();
    let addr = node.addr.to_string();
    let freeze = |dir: &str, client: &str| {
        scratch.funk(&[
            "ctl",
            "freeze",
            "--connect",
            &addr,
            "--tls",
            dir,
            "--client",
            client,
        ])
    };
    freeze(&certs, "cli").fails(1, &["only operators", "--operator"]);
    freeze(&certs, "ops").succeeds();
    let cordon = |client| {
        scratch.funk(&[
            "ctl",
            "cordon",
            "n1",
            "--connect",
            &addr,
            "--tls",
            &certs,
            "--client",
            client,
        ])
    };
    cordon("cli").fails(1, &["only operators", "--operator"]);
    cordon("ops").succeeds();
    // The certificate of a node is that of no client.
    let stolen = scratch.join("stolen");
    std::fs::create_dir(&stolen).unwrap();
    for (from, to) in [
        ("ca.pem", "ca.pem"),
        ("n1.pem", "n1.pem"),
        ("n1.key", "n1.key"),
    ] {
        std::fs::copy(format!("{certs}/{from}"), format!("{stolen}/{to}")).unwrap();
    }
    freeze(&stolen, "n1").fails(
        1,
        &["is the certificate of node `n1`", "client `n1` is needed"],
    );
}

#[test]
fn settings_come_from_flags_variables_and_a_file() {
    let _ports = FixedPorts::Defaults.claim();
    let scratch = Scratch::new("settings");
    let file = scratch.join("node.toml");
    std::fs::write(
        &file,
        "cluster = \"shop\"\nshards = 64\ntag = [\"zone=east\"]\n",
    )
    .unwrap();
    let check = |more: &[&str]| {
        scratch.funk(
            &[
                &["config", "check", "--config", &file, "--name", "n1"],
                more,
            ]
            .concat(),
        )
    };
    let settings = check(&["--json"]).json();
    let origin = |name: &str| {
        let setting = settings
            .iter()
            .find(|setting| setting["name"] == name)
            .unwrap();
        (
            setting["value"].as_str().unwrap().to_owned(),
            setting["origin"].as_str().unwrap().to_owned(),
        )
    };
    assert_eq!(origin("name"), ("n1".to_owned(), "flag".to_owned()));
    assert_eq!(origin("shards"), ("64".to_owned(), file.clone()));
    assert_eq!(origin("timing"), ("auto".to_owned(), "default".to_owned()));
    check(&["--shards", "0", "--capacity", "0"]).fails(2, &["--shards '0'", "--capacity '0'"]);
    // One certificate for nodes that get their names when they start.
    let certs = scratch.join("certs");
    scratch.funk(&["ca", "init", &certs]).succeeds();
    scratch
        .funk(&["ca", "issue", &certs, "nodes", "--any-node"])
        .succeeds();
    let mut unnamed = scratch.node(&["--listen", "127.0.0.1:0", "--tls", &certs]);
    unnamed.operational();
    // A node keeps the name that its data directory knows.
    let dir = scratch.join("n7");
    let data = ["--config", &file, "--data-dir", &dir];
    let mut node = scratch.node(&[&["--name", "n7"], &data[..]].concat());
    node.operational();
    node.terminate();
    let mut node = scratch.node(&data);
    node.operational();
    let status = scratch.funk(&[
        "status",
        "--connect",
        &node.addr.to_string(),
        "--cluster",
        "shop",
        "--json",
    ]);
    let status = status.json().remove(0);
    assert_eq!(
        (&status["node"], &status["shards"]),
        (&"n7".into(), &64.into())
    );
}
