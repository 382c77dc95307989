//! A server that is not on loopback. The test runs in a network namespace of its own.

use std::process::Command;

use funk_harness::skip::skip;

use super::{Session, open};
use crate::postgres_server::Postgres;

const ADDRESS: &str = "192.0.2.1";
const IS_INSIDE: &str = "FUNK_TEST_IN_NAMESPACE";

/// Runs the current test again, where this machine has [`ADDRESS`].
fn run_in_namespace() {
    let script = format!(r#"ip link set lo up && ip address add {ADDRESS}/32 dev lo && exec "$@""#);
    let command = || {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", &script, "sh"]);
        command
    };
    let probe = command().arg("true").output();
    if !probe.is_ok_and(|probe| probe.status.success()) {
        return skip("netns", "it needs root, unshare and ip");
    }
    let test = std::thread::current().name().unwrap().to_owned();
    let output = command()
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", &test])
        .env(IS_INSIDE, "true")
        .env_remove("PGSSLMODE")
        .stderr(std::process::Stdio::inherit())
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 1 passed"), "{report}");
}

#[tokio::test]
async fn a_server_beyond_this_machine_needs_trusted_tls_unless_sslmode_is_given() {
    if std::env::var_os(IS_INSIDE).is_none() {
        return run_in_namespace();
    }
    let Some(mut postgres) = Postgres::create() else {
        return;
    };
    let certified = rcgen::generate_simple_self_signed(["db.example".to_owned()]).unwrap();
    postgres.write("data/server.crt", &certified.cert.pem());
    postgres.write("data/server.key", &certified.signing_key.serialize_pem());
    let rules = "hostnossl template1 all all trust\nhost postgres all all scram-sha-256\n";
    postgres.write("data/pg_hba.conf", rules);
    postgres.start(&["-h", "*"]);
    let (local, port) = (postgres.url(), postgres.port);
    let remote = local.replace("127.0.0.1", ADDRESS);
    let assert_refused = async |url: &str| {
        let error = open(url).await.unwrap_err();
        assert!(error.contains("sslmode=disable"), "{url}: {error}");
    };
    assert_refused(&remote).await;
    assert_refused(&format!("{local}?hostaddr={ADDRESS}")).await;
    let count_remote = async |is_encrypted: bool| {
        let sql = format!(
            "SELECT count(*) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE client_addr = '{ADDRESS}' AND ssl = {is_encrypted}"
        );
        Session::new(&local).await.run(&sql).await
    };
    let both = remote.replace("/postgres", &format!(",127.0.0.1:{port}/postgres"));
    let _store = open(&both).await.unwrap();
    assert_eq!(count_remote(false).await, "0");
    for query in ["sslmode=disable", "sslmode=prefer", "hostaddr=127.0.0.1"] {
        open(&format!("{remote}?{query}")).await.unwrap();
    }

    postgres.crash();
    postgres.start(&["-h", "*", "-c", "ssl=on"]);
    let error = open(&remote).await.unwrap_err();
    assert!(error.contains("sslrootcert=FILE"), "{error}");
    let trusted = format!(
        "{remote}?sslrootcert={}",
        postgres.dir.join("data/server.crt").display()
    );
    let _store = open(&trusted).await.unwrap();
    assert_ne!(count_remote(true).await, "0");
    open(&format!("{remote}?sslmode=require")).await.unwrap();
    // Unlike with `prefer`, a login that is only allowed in plain text fails.
    assert_refused(&format!("{trusted}&dbname=template1")).await;
    let plain_only = format!("{remote}?dbname=template1&sslmode=prefer");
    open(&plain_only).await.unwrap();
}
