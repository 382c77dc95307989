//! The server's defaults, locks, and the sessions of others.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use funk_state::store::{PostgresStore, conformance};
use futures_util::future::{join, join_all};
use tokio_postgres::types::Type;

use super::{Session, claim, get, open, put, started};
use crate::postgres_server::{Postgres, TIMEOUT};

const WAITING: &str = "wait_event_type = 'Lock'";

#[tokio::test]
async fn acknowledged_changes_survive_a_crash_with_asynchronous_commit() {
    let Some(mut postgres) = Postgres::create() else {
        return;
    };
    let options = [
        "--synchronous_commit=off",
        "--wal_writer_delay=10s",
        "--fsync=off",
    ];
    let restart = async |postgres: &mut Postgres| {
        postgres.crash();
        postgres.start(&options);
        open(&postgres.url()).await.unwrap()
    };
    assert_eq!(claim(&restart(&mut postgres).await, 2).await, Ok(true));
    assert_eq!(claim(&restart(&mut postgres).await, 1).await, Ok(false));

    let Some(url) = postgres.start_bouncer() else {
        return;
    };
    put(&open(&url).await.unwrap(), 3, b"k", b"v").await;
    assert_eq!(
        Session::new(&url)
            .await
            .run("SHOW synchronous_commit")
            .await,
        "off"
    );
    assert_eq!(
        get(&restart(&mut postgres).await, "k").await,
        Ok(Some("v".into()))
    );

    postgres.crash();
    postgres.start(&[
        "--synchronous_commit=local",
        "--synchronous_standby_names=absent",
        "--client_min_messages=error",
        "--fsync=off",
    ]);
    let (store, admin) = (
        open(&postgres.url()).await.unwrap(),
        Session::new(&postgres.url()).await,
    );
    let cancel = async {
        admin.await_backends(1, "wait_event = 'SyncRep'").await;
        admin
            .run("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
            .await;
    };
    assert!(
        join(claim(&store, 4), cancel).await.0.is_err(),
        "no standby has it"
    );
}

#[tokio::test]
async fn postgres_conforms_whatever_the_defaults_of_the_role() {
    let Some(mut postgres) = started() else {
        return;
    };
    let admin = Session::new(&postgres.url()).await;
    for setting in [
        "default_transaction_isolation = serializable",
        "standard_conforming_strings = off",
        "search_path = ''",
        "bytea_output = escape",
    ] {
        admin.run(&format!("ALTER ROLE funk SET {setting}")).await;
    }
    let Some(url) = postgres.start_bouncer() else {
        return;
    };
    let store = PostgresStore::new(&format!("{url}?schema=public")).unwrap();
    conformance::check(&store).await;
}

#[tokio::test]
async fn abandoned_statements_are_cancelled_and_the_limit_of_connections_holds() {
    let Some(mut postgres) = Postgres::create() else {
        return;
    };
    let certified = rcgen::generate_simple_self_signed(["db.example".to_owned()]).unwrap();
    postgres.write("data/server.crt", &certified.cert.pem());
    postgres.write("data/server.key", &certified.signing_key.serialize_pem());
    postgres.write("data/pg_hba.conf", "host all all all trust");
    postgres.start(&["--ssl=on"]);
    let Some(bouncer) = postgres.start_bouncer() else {
        return;
    };
    let (admin, locker) = (
        Session::new(&postgres.url()).await,
        Session::new(&postgres.url()).await,
    );
    for (url, requests, limit) in [(postgres.url(), 12, 8), (bouncer, 2, 2)] {
        admin.await_backends(0, "application_name = 'funk'").await;
        let store = open(&url).await.unwrap();
        locker.run("BEGIN; LOCK funk_state").await;
        for _ in 0..2 {
            tokio::select! {
                results = join_all((0..requests).map(|_| get(&store, "k"))) => panic!("{results:?}"),
                () = admin.await_backends(limit, WAITING) => {}
            }
            let sessions = admin
                .run("SELECT pid FROM pg_stat_activity WHERE application_name = 'funk'")
                .await;
            assert!(sessions.lines().count() <= limit, "{sessions}");
            admin.await_backends(0, WAITING).await;
        }
        locker.run("COMMIT").await;
        assert_eq!(get(&store, "k").await, Ok(None));
    }
}

/// Relays one connection, but withholds the `Sync` after a claim, like a client that is suspended just before it.
fn suspending_relay(port: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        let (client, server) = (
            listener.accept().unwrap().0,
            TcpStream::connect(("127.0.0.1", port)).unwrap(),
        );
        let (mut from, mut to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
        std::thread::spawn(move || {
            (
                std::io::copy(&mut from, &mut to),
                to.shutdown(std::net::Shutdown::Both),
            )
        });
        let mut buffer = [0; 16 << 10];
        while let Ok(length @ 1..) = (&client).read(&mut buffer) {
            let is_claim = String::from_utf8_lossy(&buffer[..length]).contains("funk_fence AS f");
            let _ = (&server).write_all(&buffer[..length - if is_claim { 5 } else { 0 }]);
        }
    });
    own
}

#[tokio::test]
async fn a_claim_ends_suspended_sessions_of_funk_and_no_others() {
    let Some(postgres) = started() else { return };
    let url = postgres.url();
    let (store, admin) = (open(&url).await.unwrap(), Session::new(&url).await);
    let relayed = url.replace(
        &format!(":{}/", postgres.port),
        &format!(":{}/", suspending_relay(postgres.port)),
    );
    let suspended = open(&format!("{relayed}?application_name=shop"))
        .await
        .unwrap();
    let takeover = async {
        admin.await_backends(1, "application_name = 'shop' AND backend_xid IS NOT NULL AND wait_event_type = 'Client'").await;
        claim(&store, 2).await
    };
    let results = tokio::time::timeout(TIMEOUT, join(claim(&suspended, 1), takeover)).await;
    assert!(matches!(results, Ok((Err(_), Ok(true)))), "{results:?}");

    // How the claim and the commit of release f53d3f0 begin.
    for statement in [
        "INSERT INTO funk_fence AS f SELECT * FROM unnest($1, $1, $1) ON CONFLICT (shard) DO UPDATE SET sequence = 0",
        "WITH locked AS (SELECT shard FROM funk_fence JOIN unnest($1) b(shard) USING (shard)) UPDATE funk_fence SET sequence = 0",
    ] {
        let released = Session::new(&url).await;
        released.run("BEGIN").await;
        released
            .0
            .query_typed(statement, &[(&vec![1], Type::INT4_ARRAY)])
            .await
            .unwrap();
        assert_eq!(
            tokio::time::timeout(TIMEOUT, claim(&store, 3)).await,
            Ok(Ok(true))
        );
        assert!(released.0.batch_execute("COMMIT").await.is_err());
    }

    // The claim waits for somebody else with the same role, despite defaults under which it would fail.
    let options = "application_name=patient&options=-clock_timeout%3D100%20-cdefault_transaction_isolation%3Dserializable";
    let (store, other) = (
        open(&format!("{url}?{options}")).await.unwrap(),
        Session::new(&url).await,
    );
    other
        .run("BEGIN; UPDATE funk_fence SET sequence = sequence + 1")
        .await;
    let finish = async {
        admin.await_backends(1, "application_name = 'patient' AND state = 'idle' AND query LIKE '%pg_terminate_backend%'").await;
        other.run("COMMIT").await
    };
    assert_eq!(join(claim(&store, 4), finish).await.0, Ok(true));
}
