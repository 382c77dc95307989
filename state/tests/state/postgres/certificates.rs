//! TLS, with psql as the oracle.

use std::process::Command;

use funk_state::store::{PostgresStore, Store, StoreError};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

use super::{assert_like_psql, connect_both, created_unless_child, open};
use crate::postgres_server::{PASSWORD, Postgres};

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

/// As in "Creating Certificates" of PostgreSQL's manual. Without extensions, OpenSSL before 3.2 writes X.509 version 1.
const CERTIFICATES: &str = r#"
    request() { openssl req -new -nodes -text -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout $1.key -out $1.csr -subj "/CN=$2"; }
    root() { request $1 root; echo $ca >ext; openssl x509 -req -in $1.csr -text -extfile ext -signkey $1.key -out $1.crt; : >$1.chain; }
    issue() { # file, common name, issuer, extensions
        request $1 "$2"; printf '%s\n' $4 >ext
        openssl x509 -req -in $1.csr -text ${4:+-extfile ext} -CA $3.crt -CAkey $3.key -CAcreateserial -days 9 -out $1.crt
        cat $1.crt $3.chain >$1.chain
    }
    ca=basicConstraints=critical,CA:true
    root root; root other
    openssl req -new -x509 -nodes -text -out self.chain -keyout self.key -subj /CN=db.example
    issue direct db.example root
    issue middle middle root $ca,pathlen:0; issue chained '*.example' middle
    issue common-name db.example root basicConstraints=CA:false
    issue other-name db.example root subjectAltName=DNS:other.example
    issue client funk root; issue stranger stranger root
    issue by-client db.example client
    issue web web root basicConstraints=CA:false; issue by-server db.example web
    issue lower lower middle $ca; issue too-deep db.example lower
    issue limited limited root "$ca nameConstraints=permitted;DNS:other.example"
    issue outside db.example limited basicConstraints=CA:false
    openssl pkey -in client.key -aes256 -passout pass:phrase -out locked.key
"#;

/// `chain NAME ROOT INTERMEDIATE LEAF` takes the extensions of each, and `-` for no intermediate. NAME.ca is the client's file.
const CHAINS: &str = r#"
    sign() { # file, common name, extensions, signer
        openssl req -new -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout $1.key -out $1.csr -subj /CN=$2
        printf '%s\n' $3 >ext
        openssl x509 -req -in $1.csr -extfile ext -out $1.crt $4
    }
    chain() {
        sign $1-root root "$2" "-signkey $1-root.key ${5:--days 9}"; cp $1-root.crt $1.ca; issuer=$1-root; : >$1-middle.crt
        [ "$3" = - ] || { sign $1-middle middle "$3" "-CA $issuer.crt -CAkey $issuer.key -CAcreateserial"; issuer=$1-middle; }
        sign $1 leaf "subjectAltName=DNS:db.example $4" "-CA $issuer.crt -CAkey $issuer.key -CAcreateserial"
        cat $1.crt $1-middle.crt >$1.chain
    }
    ca=basicConstraints=critical,CA:true
    # Newer versions of OpenSSL reject a negative number of days, and older ones take no dates.
    expired="-days -1"
    if openssl x509 -help 2>&1 | grep -q not_after; then expired="-not_before 20200101000000Z -not_after 20200102000000Z"; fi
    chain good "$ca,pathlen:1 keyUsage=keyCertSign" $ca "keyUsage=digitalSignature extendedKeyUsage=serverAuth"
    chain root-by-usage keyUsage=keyCertSign - ""
    chain permitted "$ca nameConstraints=critical,permitted;DNS:db.example" - ""
    chain file-completes $ca $ca ""; cp file-completes.crt file-completes.chain; cat file-completes-middle.crt >>file-completes.ca
    chain renewed $ca - "" "$expired"
    openssl x509 -in renewed-root.crt -signkey renewed-root.key -days 9 >>renewed.ca
    chain expired-root $ca - "" "$expired"
    chain leaf-as-root basicConstraints=CA:false - ""
    chain unmarked-root subjectKeyIdentifier=hash - ""
    chain too-long $ca,pathlen:0 $ca ""
    chain root-usage "$ca keyUsage=digitalSignature" - ""
    chain root-purpose "$ca extendedKeyUsage=clientAuth" - ""
    chain root-extension "$ca 1.2.3.4=critical,ASN1:NULL" - ""
    chain excluded "$ca nameConstraints=critical,excluded;DNS:db.example" - ""
    chain middle-usage $ca "$ca keyUsage=digitalSignature" ""
    chain leaf-usage $ca - keyUsage=cRLSign
    chain leaf-purpose $ca - extendedKeyUsage=clientAuth
    chain leaf-type $ca - nsCertType=client
    chain no-root $ca $ca ""; cat no-root-middle.crt good.ca >no-root.ca
"#;

#[tokio::test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
async fn chains_are_judged_as_by_psql() {
    let Some(mut postgres) = created_unless_child().await else {
        return;
    };
    let (dir, port) = (postgres.dir.clone(), postgres.port);
    let made = Command::new("sh")
        .args(["-ec", CHAINS])
        .current_dir(&dir)
        .output()
        .unwrap();
    assert!(made.status.success(), "{made:?}");
    let read = |name: String| std::fs::read_to_string(dir.join(name)).unwrap();
    let url = format!("postgres://funk@db.example:{port}/postgres?hostaddr=127.0.0.1");
    let valid = [
        "good",
        "root-by-usage",
        "permitted",
        "file-completes",
        "renewed",
    ];
    let names = CHAINS
        .lines()
        .filter_map(|line| line.trim().strip_prefix("chain ")?.split(' ').next());
    postgres.write("data/pg_hba.conf", "hostssl all all all trust");
    for name in names {
        postgres.crash();
        postgres.write("data/server.crt", &read(format!("{name}.chain")));
        postgres.write("data/server.key", &read(format!("{name}.key")));
        postgres.start(&["--ssl=on", "--fsync=off"]);
        let rejection = (!valid.contains(&name)).then_some("invalid peer certificate");
        for mode in ["verify-ca", "verify-full"] {
            let url = format!("{url}&sslmode={mode}&sslrootcert={name}.ca");
            assert_like_psql(&postgres, &url, "", rejection);
        }
        if name == "good" {
            let url = format!("{url}&sslmode=verify-ca");
            assert_like_psql(
                &postgres,
                &url,
                "SSL_CERT_FILE=good.ca",
                Some("sslrootcert"),
            );
        }
    }
}

#[tokio::test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
async fn certificates_of_the_manual_work_as_in_psql() {
    let Some(mut postgres) = created_unless_child().await else {
        return;
    };
    let (dir, port) = (postgres.dir.clone(), postgres.port);
    let made = Command::new("sh")
        .args(["-ec", CERTIFICATES])
        .current_dir(&dir)
        .output()
        .unwrap();
    assert!(made.status.success(), "{made:?}");
    let read = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
    let (mut expired, key) = (
        CertificateParams::new(["db.example".to_owned()]).unwrap(),
        KeyPair::generate().unwrap(),
    );
    (expired.is_ca, expired.not_after) = (
        IsCa::Ca(BasicConstraints::Unconstrained),
        rcgen::date_time_ymd(2020, 1, 1),
    );
    postgres.write("expired.chain", &expired.self_signed(&key).unwrap().pem());
    postgres.write("expired.key", &key.serialize_pem());
    postgres.write("bundle.crt", &(read("root.crt") + &read("expired.chain")));
    let serve = |postgres: &mut Postgres, name: &str, rule: &str| {
        postgres.crash();
        postgres.write("data/server.crt", &read(&format!("{name}.chain")));
        postgres.write("data/server.key", &read(&format!("{name}.key")));
        postgres.write("data/root.crt", &read("root.crt"));
        postgres.write("data/pg_hba.conf", rule);
        postgres.start(&["--ssl=on", "--ssl_ca_file=root.crt", "--fsync=off"]);
    };
    let url = |host: &str, query: &str| {
        format!("postgres://funk:{PASSWORD}@{host}:{port}/postgres?hostaddr=127.0.0.1&{query}")
    };
    let (full, invalid) = ("sslmode=verify-full", Some("invalid peer certificate"));
    for (name, root) in [
        ("self", "self.chain"),
        ("direct", "root.crt"),
        ("chained", "root.crt"),
        ("common-name", "root.crt"),
    ] {
        serve(&mut postgres, name, "hostssl all all all scram-sha-256");
        let trusted = &*format!("PGSSLROOTCERT={root}");
        for (host, query, variables, rejection) in [
            ("", "channel_binding=require", "", None),
            ("db.example", full, trusted, None),
            (
                "a.b.example",
                "sslmode=verify-ca&ssl_max_protocol_version=TLSv1.2",
                trusted,
                None,
            ),
            ("a.b.example", full, trusted, invalid),
            (
                "db.example",
                "sslmode=require",
                "PGSSLROOTCERT=other.crt",
                invalid,
            ),
        ] {
            assert_like_psql(&postgres, &url(host, query), variables, rejection);
        }
    }
    for name in [
        "other-name",
        "by-client",
        "by-server",
        "too-deep",
        "outside",
        "expired",
    ] {
        serve(&mut postgres, name, "hostssl all all all trust");
        assert_like_psql(
            &postgres,
            &url("db.example", full),
            "PGSSLROOTCERT=bundle.crt",
            invalid,
        );
    }
    serve(&mut postgres, "direct", "hostnossl all all all trust");
    assert_like_psql(&postgres, &url("", "sslmode=prefer"), "", None);
    assert_like_psql(
        &postgres,
        &url("", "sslmode=require"),
        "",
        Some("pg_hba.conf"),
    );

    serve(&mut postgres, "direct", "hostssl all all all cert");
    let url = url("db.example", "sslmode=require");
    for (query, rejection) in [
        ("&sslcert=client.crt&sslkey=client.key", None),
        ("", Some("client certificate")),
        (
            "&sslcert=client.crt&sslkey=stranger.key",
            Some("is not the key"),
        ),
    ] {
        assert_like_psql(&postgres, &format!("{url}{query}"), "", rejection);
    }
    let with = |certificate, key| {
        format!(
            "{url}&sslcert={0}/{certificate}&sslkey={0}/{key}",
            dir.display()
        )
    };
    assert!(
        open(&with("client.crt", "locked.key"))
            .await
            .unwrap_err()
            .contains("passphrase")
    );
    let copy = |from, to| std::fs::copy(dir.join(from), dir.join(to)).unwrap();
    let rotated = PostgresStore::new(&with("stranger.crt", "stranger.key")).unwrap();
    assert!(rotated.open("test", 4).await.is_err());
    copy("client.crt", "stranger.crt");
    copy("client.key", "stranger.key");
    assert_eq!(rotated.open("test", 4).await, Ok(()));

    std::fs::create_dir(dir.join(".postgresql")).unwrap();
    copy("client.crt", ".postgresql/postgresql.crt");
    copy("client.key", ".postgresql/postgresql.key");
    assert_like_psql(&postgres, &url, "", None);
    copy("other.crt", ".postgresql/root.crt");
    assert_like_psql(&postgres, &url, "", invalid);
    postgres.write(".postgresql/root.crl", "");
    assert!(
        connect_both(&postgres, &url, "")
            .1
            .unwrap_err()
            .contains("revocation")
    );
}
