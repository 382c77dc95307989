//! URLs, the environment and libpq's files, with psql as the oracle.

use std::net::TcpListener;
use std::time::Duration;

use funk_state::store::{PostgresStore, Store};

use super::{Session, assert_like_psql, connect_both, created_unless_child, open, started};
use crate::postgres_server::{PASSWORD, TIMEOUT};

#[tokio::test]
async fn urls_and_the_environment_work_as_in_psql() {
    let Some(mut postgres) = created_unless_child().await else {
        return;
    };
    let (url, port, dir) = (
        postgres.url(),
        postgres.port,
        postgres.dir.display().to_string(),
    );
    postgres.start(&["-k", &dir]);
    let services = format!(
        "[other]\nuser=x\n\n[shop]\n# Comment\nhost=127.0.0.1\nport={port}\nuser=funk\ndbname=postgres\n[last]\nsslmode=require"
    );
    postgres.write(".pg_service.conf", &services);
    postgres.write("passwords", &format!("#*:*:*:*:a\n*:1:*:*:b\n*:*:*:fun:c\n127.0.0.1:{port}:postgres:f\\unk:{PASSWORD}\r\n*:*:*:*:d\n"));
    let (bare, password) = (
        url.replace(&format!(":{PASSWORD}"), ""),
        format!("PGPASSWORD={PASSWORD}"),
    );
    let all = format!("PGHOST=127.0.0.1 PGPORT={port} PGUSER=funk PGDATABASE=postgres {password}");
    let tuning = "keepalives_count=3&keepalives_idle=9&tcp_user_timeout=90000&gssencmode=disable&client_encoding=UTF8&target_session_attrs=primary";
    let cases: &[(&str, &str, Option<&str>)] = &[
        ("postgresql://", &all, None),
        ("postgres://127.0.0.1", &all, None),
        (
            &format!("postgres://?host={dir}&sslmode=require"),
            &all,
            None,
        ),
        (
            &format!("postgres://?host={dir}/missing,127.0.0.1"),
            &all,
            None,
        ),
        (&url, "PGUSER=x PGDATABASE=x PGPASSWORD=x", None),
        (&format!("{url}?{tuning}"), "", None),
        (&format!("{url}?dbname=missing"), "", Some("does not exist")),
        (&format!("{url}?sslmod=require"), "", Some("sslmod ")),
        (&format!("{url}?sslmode=disable"), "PGSSLMODE=require", None),
        (&format!("{url}?ssl=true"), "", Some("TLS")),
        (&url, "PGSSLMODE=require", Some("TLS")),
        (&url, "PGREQUIRESSL=1", Some("TLS")),
        (&url, "PGCHANNELBINDING=require", Some("channel binding")),
        (&url, "PGGSSENCMODE=require", Some("PGGSSENCMODE")),
        (&url, "PGOPTIONS=-cunknown=1", Some("unrecognized")),
        (&bare, "", Some(".pgpass")),
        (&bare, "PGPASSFILE=passwords", None),
        (
            &bare,
            "PGPASSFILE=passwords PGPASSWORD=x",
            Some("authentication failed"),
        ),
        (
            "postgres://?service=shop&passfile=passwords",
            "PGUSER=x",
            None,
        ),
        (
            "postgres://x@",
            &format!("PGSERVICE=shop {password}"),
            Some("authentication failed"),
        ),
        (&url, "PGSERVICE=missing", Some("service was not found")),
    ];
    for (url, variables, rejection) in cases {
        assert_like_psql(&postgres, url, variables, *rejection);
    }
    postgres.write(".pgpass", &format!("*:*:*:*:{PASSWORD}"));
    assert_like_psql(&postgres, &bare, "", None);
    for variable in [
        "PGSSLCRL",
        "PGSSLCRLDIR",
        "PGREQUIREAUTH",
        "PGREQUIREPEER",
        "PGSSLCERTMODE",
    ] {
        let error = connect_both(&postgres, &url, &format!("{variable}=require"))
            .1
            .unwrap_err();
        assert!(
            error.contains(variable) && error.contains("supported"),
            "{error}"
        );
    }

    let store = open(&format!("{bare}?passfile={dir}/passwords"))
        .await
        .unwrap();
    let admin = Session::new(&url).await;
    admin.run(r"ALTER ROLE funk PASSWORD 'a:b\c'").await;
    admin.run("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'funk'").await;
    admin.await_backends(0, "application_name = 'funk'").await;
    assert!(store.open("test", 4).await.is_err());
    postgres.write("passwords", r"*:*:*:*:a\:b\\c:ignored");
    assert_like_psql(&postgres, &bare, "PGPASSFILE=passwords", None);
    assert_eq!(store.open("test", 4).await, Ok(()));
}

#[tokio::test]
async fn the_primary_is_found_behind_a_host_that_hangs_for_longer_than_a_request() {
    let Some(postgres) = started() else { return };
    let hung = TcpListener::bind("127.0.0.1:0").unwrap();
    hung.set_nonblocking(true).unwrap();
    let url = postgres
        .url()
        .replace('@', &format!("@{},", hung.local_addr().unwrap()));
    let store = PostgresStore::new(&url).unwrap();
    let retries = async {
        while tokio::time::timeout(Duration::from_millis(2_500), store.open("test", 4)).await
            != Ok(Ok(()))
        {}
    };
    tokio::time::timeout(TIMEOUT, retries).await.unwrap();

    // An error closes the connection. Its successors go straight to the primary.
    assert!(hung.incoming().map_while(Result::ok).count() > 0);
    let admin = Session::new(&postgres.url()).await;
    admin.run("ALTER TABLE funk_state RENAME TO renamed").await;
    for _ in 0..4 {
        assert!(
            super::get(&store, "k")
                .await
                .unwrap_err()
                .to_string()
                .contains("does not exist; the table has vanished")
        );
    }
    assert!(hung.accept().is_err());

    admin
        .run("ALTER ROLE funk SET default_transaction_read_only = on")
        .await;
    assert!(
        open(&postgres.url())
            .await
            .unwrap_err()
            .contains("does not allow writes")
    );
}
