//! What operators do to a real PostgreSQL and to the proxies that use it: rules O1 to O6 of `docs/internals/entities.md`.

use std::process::Command;

use super::examples::Example;
use super::postgres_server::{PASSWORD, Postgres, find};
use super::puppet::send;
use crate::common::{Node, Ran, Scratch, until};

pub(super) struct Site {
    pub(super) scratch: Scratch,
    pub(super) program: Example,
    pub(super) postgres: Postgres,
}

/// A cluster of one node.
pub(super) struct Proxy(pub(super) Node, pub(super) String);

impl Site {
    pub(super) fn new(name: &str) -> Option<Self> {
        let mut postgres = Postgres::create()?;
        postgres.start(&[]);
        Some(Self {
            scratch: Scratch::new(name),
            program: Example::start("python3", "python/counters.py", &[])?,
            postgres,
        })
    }

    pub(super) fn proxy(&self, name: &str, store_and_flags: &str) -> Proxy {
        let arguments = format!(
            "--name {name} --listen 127.0.0.1:0 --data-dir {} --state {store_and_flags}",
            self.scratch.join(name)
        );
        let (node, http) = self.program.proxy(&self.scratch, &[], &arguments);
        Proxy(node, http)
    }

    pub(super) fn run(&self, program: &str, arguments: &[&str]) -> String {
        let output = Command::new(find(program).unwrap())
            .args(["-d", &self.postgres.url()])
            .args(arguments)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    }

    pub(super) fn sql(&self, statement: &str) -> String {
        self.run("psql", &["-XAtc", statement]).trim().to_owned()
    }

    pub(super) fn state(&self, proxy: &Proxy, arguments: &[&str]) -> Ran {
        self.scratch.funk(
            &[
                &["state"],
                arguments,
                &["--connect", &proxy.0.addr.to_string()],
            ]
            .concat(),
        )
    }
}

impl Proxy {
    pub(super) fn add(&self, id: &str) -> String {
        let post = || {
            send(
                &self.1,
                "POST /counters/ann",
                &format!("Idempotency-Key: {id}\r\n"),
                b"",
            )
            .read()
        };
        until(post, |response| response.status() == 200).text()
    }

    pub(super) fn rejects(&self, reason: &str) {
        self.0.logs(&[reason]);
        assert_eq!(
            send(&self.1, "GET /counters/ann", "", b"").read().status(),
            503
        );
    }

    pub(super) fn stop(mut self) {
        self.0.terminate();
    }
}

#[test]
fn o1_a_wrong_state_creates_nothing_and_can_be_undone() {
    let Some(site) = Site::new("wrong-state") else {
        return;
    };
    let url = site.postgres.url();
    site.sql("CREATE SCHEMA other");
    assert_eq!(site.proxy("n1", &url).add("a"), "1");
    site.proxy("n1", &format!("{url}?schema=other"))
        .rejects("another database");
    site.proxy("n1", "log")
        .rejects("keeps its entities in a database");
    assert_eq!(
        site.sql("SELECT count(*) FROM pg_tables WHERE schemaname = 'other'"),
        "0"
    );
    assert_eq!(site.proxy("n1", &url).add("b"), "2");

    let proxy = site.proxy("n1", &format!("{url}?schema=other"));
    proxy.rejects("use-store");
    site.state(&proxy, &["use-store"]).succeeds();
    assert_eq!(proxy.add("c"), "1");
}

#[test]
fn o3_a_dump_is_restored_under_a_running_cluster() {
    let Some(site) = Site::new("pg-restore") else {
        return;
    };
    let (proxy, dump) = (
        site.proxy("n1", &site.postgres.url()),
        site.scratch.join("dump"),
    );
    assert_eq!(proxy.add("a"), "1");
    site.run("pg_dump", &["-Fc", "-f", &dump]);
    assert_eq!([proxy.add("b"), proxy.add("c")], ["2", "3"]);
    for table in ["state", "fence", "cluster"] {
        site.sql(&format!("DROP TABLE funk_{table} CASCADE"));
    }
    proxy.0.logs(&["has vanished"]);
    site.run("pg_restore", &["--clean", "--if-exists", &dump]);
    proxy.0.logs(&["lost acknowledged changes"]);
    assert_eq!(proxy.add("d"), "2");
}

#[test]
fn o6_a_backup_goes_from_the_log_through_pgbouncer_and_back() {
    let Some(mut site) = Site::new("backups") else {
        return;
    };
    let Some(url) = site.postgres.start_bouncer() else {
        return;
    };
    let (proxy, file, cut, later) = (
        site.proxy("n1", "log --shards 8"),
        site.scratch.join("backup"),
        site.scratch.join("cut"),
        site.scratch.join("later"),
    );
    assert_eq!(proxy.add("a"), "1");
    site.state(&proxy, &["suspend"]).succeeds();
    assert_eq!(
        send(&proxy.1, "POST /counters/ann", "", b"")
            .read()
            .status(),
        503
    );
    let summary = site.state(&proxy, &["backup", &file, "--json"]).json();
    assert!(
        summary[0]["entities"] == 1
            && summary[0]["records"] == 2
            && summary[0]["suspended"] == true,
        "{summary:?}"
    );
    proxy.stop();
    assert_eq!(
        site.scratch
            .funk(&["state", "backup", &file, "--verify", "--json"])
            .json(),
        summary
    );
    assert!(
        Command::new("gzip")
            .args(["--test", &file])
            .status()
            .unwrap()
            .success()
    );

    let proxy = site.proxy("n1", &format!("{url} --shards 8"));
    proxy.rejects("keeps its entities in its log");
    site.state(&proxy, &["init"])
        .fails(1, &["keeps its entities in its log"]);
    site.state(&proxy, &["restore", &file]).succeeds();
    assert_eq!([proxy.add("a"), proxy.add("b")], ["1", "2"]);
    site.state(&proxy, &["backup", &file]).succeeds();
    std::fs::write(&cut, std::fs::read(&file).unwrap().split_last().unwrap().1).unwrap();
    site.state(&proxy, &["restore", &cut, "--replace"])
        .fails(1, &["truncated"]);
    assert_eq!([proxy.add("c"), proxy.add("d")], ["3", "4"]);
    std::fs::copy(&file, &later).unwrap();
    site.state(&proxy, &["restore", &later])
        .fails(1, &["--replace"]);
    site.state(&proxy, &["restore", &later, "--replace"])
        .succeeds();
    assert_eq!(proxy.add("d"), "3");

    let proxy = site.proxy("n2", "log --shards 3 --await-restore");
    proxy.rejects("funk state restore");
    site.state(&proxy, &["restore", &file, "--take-over"])
        .succeeds();
    assert_eq!([proxy.add("b"), proxy.add("e")], ["2", "3"]);
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn a_wrong_password_and_failing_commits_are_conditions() {
    let Some(site) = Site::new("store-conditions") else {
        return;
    };
    let url = site.postgres.url();
    let condition = |proxy: &Proxy, text: &str| {
        let find = || {
            let status =
                site.scratch
                    .funk(&["status", "--json", "--connect", &proxy.0.addr.to_string()]);
            let status: serde_json::Value = serde_json::from_str(&status.out).ok()?;
            status["warnings"]
                .as_array()?
                .iter()
                .find(|warning| warning.to_string().contains(text))
                .cloned()
        };
        until(find, Option::is_some);
    };
    let good = site.proxy("n1", &url);
    assert_eq!(good.add("a"), "1");
    let bad = site.proxy(
        "n2",
        &format!(
            "{} --join {} --bootstrap-expect 0",
            url.replace(PASSWORD, "wrong"),
            good.0.addr
        ),
    );
    condition(&bad, "password authentication failed");
    bad.0.logs(&["is unavailable"]);
    for key in 0..20 {
        let read = || send(&bad.1, &format!("GET /counters/{key}"), "", b"").read();
        until(read, |response| {
            response.status() == 200 && response.header("funk-owner") == Some("n1")
        });
    }
    site.sql("ALTER TABLE funk_state ADD CONSTRAINT frozen CHECK (shard = 1048576) NOT VALID");
    send(&good.1, "POST /counters/ann", "", b"").read();
    condition(&good, "the last commit of entities has failed");
}
