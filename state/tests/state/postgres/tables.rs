//! Where the tables are, what happens if they vanish, and the view.

use funk_state::store::{PostgresStore, Store};

use super::{Session, claim, get, open, put, started};
use crate::postgres_server::PASSWORD;

#[tokio::test]
async fn a_store_keeps_to_its_schema_and_does_not_replace_tables_that_vanish() {
    let Some(postgres) = started() else { return };
    let (url, admin) = (postgres.url(), Session::new(&postgres.url()).await);
    let production = open(&url).await.unwrap();
    put(&production, 1, b"k", b"production").await;
    admin
        .run(r#"CREATE SCHEMA staging; CREATE SCHEMA "It's ""odd""""#)
        .await;
    let by_path = format!("{url}?options=-csearch_path%3Dstaging,public");
    let hidden = PostgresStore::new(&by_path).unwrap();
    let error = hidden.open("test", 4).await.unwrap_err().to_string();
    assert!(
        error.contains("schema=staging") && error.contains("schema=public"),
        "{error}"
    );
    assert!(get(&hidden, "k").await.is_err());
    let created = "SELECT count(*) FROM pg_tables WHERE schemaname = 'staging'";
    assert_eq!(admin.run(created).await, "0");
    let existing = open(&format!("{by_path}&schema=public")).await.unwrap();
    for schema in ["staging", "It's%20%22odd%22"] {
        let store = open(&format!("{by_path}&schema={schema}")).await.unwrap();
        assert_eq!(get(&store, "k").await, Ok(None));
        put(&store, 1, b"k", b"staging").await;
    }
    assert_eq!(
        admin
            .run("SELECT count(*) FROM pg_views WHERE viewname = 'funk_entities'")
            .await,
        "3"
    );
    assert_eq!(get(&existing, "k").await, Ok(Some("production".into())));
    assert!(
        open(&format!("{url}?schema=stagin"))
            .await
            .unwrap_err()
            .contains("CREATE SCHEMA")
    );

    let staging = open(&by_path).await.unwrap();
    assert_eq!(get(&staging, "k").await, Ok(Some("staging".into())));
    for (sql, stops_new_nodes) in [
        (
            "TRUNCATE staging.funk_cluster, staging.funk_fence, staging.funk_state",
            false,
        ),
        ("DROP TABLE staging.funk_state CASCADE", true),
        ("DROP TABLE staging.funk_cluster", true),
        ("DROP TABLE staging.funk_fence", false),
        ("DROP SCHEMA staging CASCADE", false),
    ] {
        admin.run(sql).await;
        assert!(
            staging
                .open("test", 4)
                .await
                .unwrap_err()
                .to_string()
                .contains("vanished"),
            "{sql}"
        );
        if stops_new_nodes {
            assert!(
                open(&by_path).await.unwrap_err().contains("vanished"),
                "{sql}"
            );
        }
    }
    assert!(get(&staging, "k").await.is_err());

    admin
        .run("ALTER SCHEMA public RENAME TO away; CREATE SCHEMA public")
        .await;
    assert!(production.open("test", 4).await.is_err());
    admin
        .run("DROP SCHEMA public; ALTER SCHEMA away RENAME TO public")
        .await;
    assert_eq!(production.open("test", 4).await, Ok(()));
    assert_eq!(get(&production, "k").await, Ok(Some("production".into())));
}

#[tokio::test]
async fn errors_do_not_quote_rows() {
    let Some(postgres) = started() else { return };
    let store = open(&postgres.url()).await.unwrap();
    let constraint = "ALTER TABLE funk_fence ADD CONSTRAINT frozen CHECK (false)";
    Session::new(&postgres.url()).await.run(constraint).await;
    let error = claim(&store, 987_654).await.unwrap_err().to_string();
    assert!(
        error.contains("frozen") && !error.contains("987654"),
        "{error}"
    );
}

fn record(version: u32, data: &[u8]) -> Vec<u8> {
    let bytes = postcard::to_allocvec(&(1_u8, Some((version, data)), [0_u8; 2])).unwrap();
    assert_eq!(
        funk_state::internal::fuzzing::reencode_record(&bytes).as_ref(),
        Some(&bytes)
    );
    bytes
}

#[tokio::test]
async fn the_view_shows_entities_and_is_optional() {
    let Some(postgres) = started() else { return };
    Session::new(&postgres.url())
        .await
        .run("CREATE DATABASE postgres8 ENCODING 'UTF8' TEMPLATE template0")
        .await;
    let url = postgres.url() + "8";
    let (admin, as_role) = (Session::new(&url).await, |role| {
        url.replace("funk:", &format!("{role}:"))
    });
    open(&url).await.unwrap();
    // What release f53d3f0 creates, and a role that may only use it.
    admin.run("DROP FUNCTION funk_text, funk_json, funk_record CASCADE; REVOKE CREATE ON SCHEMA public FROM PUBLIC").await;
    admin
        .run(&format!(
            "CREATE USER app PASSWORD '{PASSWORD}'; CREATE USER analyst PASSWORD '{PASSWORD}'"
        ))
        .await;
    admin
        .run("GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO app")
        .await;
    let store = open(&as_role("app")).await.unwrap();
    let large = format!("[1,{}2]", " ".repeat(500_000));
    let records: &[(&[u8], &[u8], &str)] = &[
        (
            b"\0\x04carta",
            &record(1, r#"{"n":"é"}"#.as_bytes()),
            r#"cart|a|1|{"n": "é"}|10"#,
        ),
        (
            b"\0\x04cartb",
            &record(u32::MAX, large.as_bytes()),
            "cart|b|4294967295|[1, 2]|500005",
        ),
        (b"\0\x04cartc", &record(1, br#""\u0000""#), "cart|c|1||8"),
        (b"\0\x04cartcorrupt", b"\x01\x01\x01\xff", "cart|corrupt|||"),
        (
            b"\0\x04cartdeleted",
            b"\x01\0\0\x01\0\x07\x08\x09\x0a\0",
            "",
        ),
        (
            b"\0\x04cartnewer",
            b"\x02\x01\x01\x017\0\0",
            "cart|newer|||",
        ),
        (b"\0\x04cartroom", b"\x01\0\0\0\x01\0\x01\x01l\x07\0\x01\0\0", "cart|room|||"),
        // With two receipts, the first with a reply, and then with and without a log.
        (b"\0\x04cartroom2", b"\x01\0\0\x02\0\x87\x01\x08\x09\x0a\x01\x02ok\x01\x05\x01\x06\x0a\0\x01\0\x01\x01l\x07\0\x01\0\0", "cart|room2|||"),
        (b"\0\x04cartroom3", b"\x01\0\0\x02\0\x87\x01\x08\x09\x0a\x01\x02ok\x01\x05\x01\x06\x0a\0", ""),
        (
            b"\0\x04carttimer",
            b"\x01\0\x01\x01t\x09\0\0",
            "cart|timer|||",
        ),
        (b"\0\x05proxy", &record(0, b"7"), "proxy||1|7|1"),
        (
            b"\0\x05proxydeep",
            &record(0, &vec![b'['; 500_000]),
            "proxy|deep|||500000",
        ),
        (b"\0\x05proxyv2", &record(0, b"funk:v2\n[7]"), "proxy|v2|2|[7]|11"),
        (b"\0\x05proxyv3", &record(0, b"funk:v3\n\0\xff"), "proxy|v3|3||10"),
        (b"\0\x05proxyv4", &record(0, b"funk:v4294967295\n7"), "proxy|v4|4294967295|7|18"),
        (b"\0\x05proxyv5", &record(0, b"funk:v5 7"), "proxy|v5|||9"),
        (b"\0\x05proxy\xff", &record(0, b"\0\xff"), "proxy||||2"),
        (b"\x01\x04cartak\x01", &record(1, b"1"), ""),
        (b"\x02\x04carta", &record(1, b"1"), ""),
    ];
    for (epoch, (key, value, _)) in (1..).zip(records) {
        put(&store, epoch, key, value).await;
    }
    assert_eq!(admin.run("SELECT to_regclass('funk_entities')").await, "");

    open(&url).await.unwrap();
    admin.run("GRANT SELECT ON funk_entities TO analyst").await;
    // A node replaces the view of an earlier release, which keeps its grants.
    admin.run("ALTER FUNCTION funk_state_of RENAME TO unknown; ALTER FUNCTION funk_only_receipts RENAME TO earlier; CREATE OR REPLACE FUNCTION earlier(value bytea) RETURNS bool LANGUAGE sql AS 'SELECT true'").await;
    open(&url).await.unwrap();
    let analyst = Session::new(&as_role("analyst")).await;
    let rows = analyst.run("SELECT kind, key, version, state, length(state_bytes) FROM funk_entities ORDER BY kind, key_bytes").await;
    let expected: Vec<_> = records
        .iter()
        .map(|(.., row)| *row)
        .filter(|row| !row.is_empty())
        .collect();
    assert_eq!(rows, expected.join("\n"));
    assert_eq!(
        analyst
            .run("SELECT key FROM funk_entities WHERE state->>'n' = 'é'")
            .await,
        "a"
    );
    let error = admin
        .0
        .batch_execute("DELETE FROM funk_entities")
        .await
        .unwrap_err();
    assert!(
        format!("{error:?}").contains("cannot delete from view"),
        "{error:?}"
    );
}
