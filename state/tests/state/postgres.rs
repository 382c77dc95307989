//! The PostgreSQL store against a real server.

use funk::{Epoch, ShardId};
use funk_state::store::{Fence, PostgresStore, Store, StoreError, conformance};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

use crate::postgres_server::{PASSWORD, Postgres, TIMEOUT};

fn started() -> Option<Postgres> {
    let mut postgres = Postgres::create()?;
    postgres.start(&[]);
    Some(postgres)
}

#[tokio::test]
async fn postgres_conforms() {
    let Some(postgres) = started() else { return };
    conformance::check(&PostgresStore::new(&postgres.url()).unwrap()).await;
}

#[tokio::test]
async fn postgres_conforms_through_pgbouncer() {
    let Some(mut postgres) = started() else {
        return;
    };
    let Some(url) = postgres.start_bouncer() else {
        return;
    };
    conformance::check(&PostgresStore::new(&url).unwrap()).await;
}

#[tokio::test]
async fn a_claim_ends_a_session_that_is_suspended_with_its_fence() {
    let Some(postgres) = started() else { return };
    let store = PostgresStore::new(&postgres.url()).unwrap();
    let claim = async |epoch| {
        store
            .claim(&[(ShardId(1), Fence::new(Epoch(epoch), 0))])
            .await
    };
    store.open("test", 4).await.unwrap();
    assert_eq!(claim(1).await, Ok(vec![true]));
    let connect = async |sql| {
        let (client, connection) = tokio_postgres::connect(&postgres.url(), tokio_postgres::NoTls)
            .await
            .unwrap();
        tokio::spawn(connection);
        client.batch_execute(sql).await.unwrap();
        client
    };
    let suspended = connect("BEGIN; UPDATE funk_fence SET sequence = sequence + 1").await;
    let bystander = connect("BEGIN; SELECT * FROM funk_fence").await;
    assert_eq!(
        tokio::time::timeout(TIMEOUT, claim(2)).await,
        Ok(Ok(vec![true]))
    );
    assert!(suspended.batch_execute("COMMIT").await.is_err());
    bystander.batch_execute("COMMIT").await.unwrap();
}

#[tokio::test]
async fn certificates_are_verified_as_the_url_asks_and_no_error_shows_the_password() {
    let Some(mut postgres) = Postgres::create() else {
        return;
    };
    let [ca, other] = [(); 2].map(|()| {
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(parameters, KeyPair::generate().unwrap()).unwrap()
    });
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(["db.example".to_owned()])
        .unwrap()
        .signed_by(&key, &ca)
        .unwrap();
    postgres.write("data/server.crt", &certificate.pem());
    postgres.write("data/server.key", &key.serialize_pem());
    postgres.write(
        "data/pg_hba.conf",
        "hostssl all all 127.0.0.1/32 scram-sha-256\n",
    );
    postgres.write("ca.pem", &ca.pem());
    postgres.write("other.pem", &other.pem());
    postgres.start(&["-c", "ssl=on"]);
    let (url, dir) = (postgres.url(), postgres.dir.display().to_string());
    let named = url.replace("127.0.0.1", "db.example") + "?hostaddr=127.0.0.1";
    let open = async |url: String| PostgresStore::new(&url).unwrap().open("test", 4).await;
    for url in [
        url.clone(),
        format!("{url}?sslmode=require"),
        format!("{url}?sslmode=verify-ca&sslrootcert={dir}/ca.pem"),
        format!("{named}&sslmode=verify-full&sslrootcert={dir}/ca.pem"),
    ] {
        assert_eq!(open(url.clone()).await, Ok(()), "{url}");
    }
    let mut errors = Vec::new();
    for (url, reason) in [
        (format!("{url}?sslmode=disable"), "no encryption"),
        (
            format!("{url}?sslmode=verify-full&sslrootcert={dir}/ca.pem"),
            "not valid for name",
        ),
        (
            format!("{url}?sslmode=require&sslrootcert={dir}/other.pem"),
            "invalid peer certificate",
        ),
        (
            url.replace(PASSWORD, &format!("{PASSWORD}x")),
            "password authentication failed",
        ),
    ] {
        errors.push((open(url).await, reason));
    }
    postgres.crash();
    errors.push((open(url).await, "refused"));
    for (result, reason) in errors {
        let is_clear = |text: &String| text.contains(reason) && !text.contains(PASSWORD);
        assert!(
            matches!(&result, Err(StoreError::NotApplied(text)) if is_clear(text)),
            "{reason}: {result:?}"
        );
    }
}
