//! Credentials that change while nodes run, and certificates that name several nodes.

use crate::common::{Behaviour, Node, Raw, hello, id, local, refusal, soon, warned};
use funk::ids::PeerAddr;
use funk::transport::{PeerKind, Transport, TransportError};
use funk_quic::{Authority, Credentials, Issued, PeerName, QuicConfig, QuicTransport, Validity};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Those of a node, who trusts these authorities and has a certificate of the first.
fn of(name: &str, trusted: &[&Authority]) -> Credentials {
    let authorities: String = trusted.iter().map(|one| one.certificate_pem()).collect();
    let issued = trusted[0].issue_node(&id(name)).unwrap();
    Credentials::from_pem(&authorities, &issued.certificate_pem, &issued.key_pem).unwrap()
}

fn node(name: &str, credentials: Credentials) -> Node {
    Node::with(credentials, name, 1, "test", QuicConfig::default())
}

/// A certificate with these DNS names and uses, as other tools issue them.
fn issue(authority: &Authority, names: &[&str], uses: &[ExtendedKeyUsagePurpose]) -> Issued {
    let key = KeyPair::from_pem(&authority.key_pem()).unwrap();
    let issuer = Issuer::from_ca_cert_pem(authority.certificate_pem(), key).unwrap();
    let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.extended_key_usages = uses.to_vec();
    let key = KeyPair::generate().unwrap();
    Issued {
        certificate_pem: params.signed_by(&key, &issuer).unwrap().pem(),
        key_pem: key.serialize_pem(),
    }
}

fn read(authority: &Authority, issued: &Issued) -> Result<Credentials, TransportError> {
    let (certificate, key) = (&issued.certificate_pem, &issued.key_pem);
    Credentials::from_pem(authority.certificate_pem(), certificate, key)
}

/// The steps of `docs/operating/certificates.md`, one node after the other. Streams that were open before stay open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_authority_takes_the_place_of_another_while_nodes_run() {
    let (old, new) = (Authority::new().unwrap(), Authority::new().unwrap());
    let mut n1 = node("n1", of("n1", &[&old]));
    let mut n2 = node("n2", of("n2", &[&old]));
    let (mut ours, mut theirs) = n1.exchange(&mut n2).await;
    for trusted in [&[&old, &new][..], &[&new, &old]] {
        n1.transport.set_credentials(of("n1", trusted)).unwrap();
        n2.exchange(&mut n1).await;
        n2.transport.set_credentials(of("n2", trusted)).unwrap();
        n1.exchange(&mut n2).await;
        for authority in [&old, &new] {
            node("n3", of("n3", &[authority, &old, &new]))
                .exchange(&mut n1)
                .await;
        }
    }
    soon(async {
        ours.send.write_all(b"x").await.unwrap();
        theirs.recv.read_exact(&mut [0]).await.unwrap();
    })
    .await;
    n1.transport.set_credentials(of("n1", &[&new])).unwrap();
    n2.transport.set_credentials(of("n2", &[&new])).unwrap();
    let late = node("n3", of("n3", &[&old, &new]));
    let reason = refusal(late.open(&n1.to()).await);
    assert!(
        reason.contains("node `n3` was issued by another authority"),
        "{reason}"
    );
    let reason = refusal(n1.open(&late.to()).await);
    assert!(
        reason.contains("node `n3` was issued by another authority"),
        "{reason}"
    );
    n1.exchange(&mut n2).await;
    n2.exchange(&mut n1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whoever_is_no_longer_trusted_loses_the_connections_that_were_there() {
    let (old, new) = (Authority::new().unwrap(), Authority::new().unwrap());
    let mut n1 = node("n1", of("n1", &[&old, &new]));
    let n2 = node("n2", of("n2", &[&new, &old]));
    let thief = Raw::new(
        Some(&old.issue_node(&id("n3")).unwrap()),
        Behaviour::default(),
    );
    let client = Raw::new(
        Some(&old.issue_client(&id("n3")).unwrap()),
        Behaviour::default(),
    );
    let stolen = [
        thief.join(n1.addr(), "n3").await,
        client.join(n1.addr(), "n3").await,
    ];
    // In use, so that they do not end by themselves.
    let mut used = Vec::new();
    for connection in &stolen {
        let (mut send, recv) = connection.open_bi().await.unwrap();
        send.write_all(b"x").await.unwrap();
        used.push((send, recv, n1.stream().await));
    }
    let (mut ours, mut theirs) = n2.exchange(&mut n1).await;
    n1.transport.set_credentials(of("n1", &[&new])).unwrap();
    for connection in stolen {
        let end = soon(connection.closed()).await.to_string();
        assert!(end.contains("no longer trusted"), "{end}");
    }
    soon(async {
        ours.send.write_all(b"x").await.unwrap();
        theirs.recv.read_exact(&mut [0]).await.unwrap();
    })
    .await;
}

/// Peers see the new certificate without waiting for the end of a connection that is always in use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_are_made_anew_with_the_new_certificate() {
    let (old, new) = (Authority::new().unwrap(), Authority::new().unwrap());
    let n1 = node("n1", of("n1", &[&old, &new]));
    let raw = Raw::new(
        Some(&old.issue_node(&id("n2")).unwrap()),
        Behaviour::default(),
    );
    let (to, answer) = (raw.to("n2"), hello("test", "n2", 1, 1));
    let (opened, _first) = tokio::join!(n1.open(&to), raw.accept(&answer));
    opened.unwrap();
    n1.transport
        .set_credentials(of("n1", &[&new, &old]))
        .unwrap();
    raw.accept(&answer).await;
}

#[tokio::test]
async fn credentials_of_another_node_or_of_a_client_are_not_taken() {
    let authority = Authority::new().unwrap();
    let client = authority.client_credentials(&id("n1")).unwrap();
    let bind = || {
        let credentials = of("n1", &[&authority]);
        QuicTransport::bind(
            crate::common::loopback(),
            credentials,
            QuicConfig::default(),
        )
        .unwrap()
    };
    let transport = bind();
    let error = transport.set_credentials(client.clone()).unwrap_err();
    assert!(error.to_string().contains("client `n1`"), "{error}");
    // Which node it is turns out at the start.
    transport.set_credentials(of("n2", &[&authority])).unwrap();
    let error = transport.start(local("test", "n1", 1)).unwrap_err();
    assert!(error.to_string().contains("node `n2`"), "{error}");
    transport.set_credentials(of("n1", &[&authority])).unwrap();
    transport.start(local("test", "n1", 1)).unwrap();
    for wrong in [client, of("n2", &[&authority])] {
        let error = transport.set_credentials(wrong).unwrap_err();
        assert!(error.to_string().contains("this is node `n1`"), "{error}");
    }
    transport.close().await;
    let error = transport
        .set_credentials(of("n1", &[&authority]))
        .unwrap_err();
    assert!(matches!(error, TransportError::Closed), "{error}");
}

#[tokio::test]
async fn one_certificate_serves_all_nodes_that_it_names_and_no_others() {
    let authority = Authority::new().unwrap();
    let both = issue(&authority, &["n1.node.funk", "n2.node.funk"], &[]);
    let any = issue(&authority, &["*.node.funk"], &[]);
    for shared in [&both, &any] {
        let credentials = read(&authority, shared).unwrap();
        let (mut n1, mut n2) = (node("n1", credentials.clone()), node("n2", credentials));
        n1.exchange(&mut n2).await;
        n2.exchange(&mut n1).await;
        let mut ordinary = Node::start(&authority, "n3", 1);
        ordinary.exchange(&mut n1).await;
        n2.exchange(&mut ordinary).await;
        // Each could pass for the other, so a node must be the one that was dialled.
        let wrong = PeerAddr {
            addr: n2.addr(),
            ..n1.to()
        };
        let reason = refusal(ordinary.open(&wrong).await);
        assert_eq!(
            reason,
            "node `n1` was expected at this address, but node `n2` answered"
        );
    }
    let n1 = Node::start(&authority, "n1", 1);
    let raw = Raw::new(Some(&both), Behaviour::default());
    let reason = raw.rejected(n1.addr(), &hello("test", "n3", 1, 1)).await;
    assert!(
        reason.contains("n3/1 introduced itself with the certificate of nodes `n1`, `n2`"),
        "{reason}"
    );
    let reason = raw.refused_by(&n1, "n3").await;
    assert!(reason.contains("node `n3` was expected"), "{reason}");
    let error = read(&authority, &both).map(|both| {
        let transport = QuicTransport::bind(crate::common::loopback(), both, QuicConfig::default());
        transport
            .unwrap()
            .start(local("test", "n3", 1))
            .unwrap_err()
            .to_string()
    });
    let error = error.unwrap();
    assert!(error.contains("nodes `n1`, `n2`"), "{error}");
}

#[tokio::test]
async fn one_certificate_serves_all_clients_and_makes_none_of_them_a_node() {
    let authority = Authority::new().unwrap();
    let n1 = Node::start(&authority, "n1", 1);
    let uses = [ExtendedKeyUsagePurpose::ClientAuth];
    let clients = issue(&authority, &["*.client.funk"], &uses);
    let credentials = read(&authority, &clients).unwrap();
    for name in ["a", "n1"] {
        let client = Node::client_with(credentials.clone(), name, 1);
        let (peer, _) = client.open(&n1.to()).await.unwrap();
        assert_eq!(peer.kind, PeerKind::Node);
    }
    let error = n1
        .transport
        .set_credentials(credentials.clone())
        .unwrap_err();
    assert!(
        error.to_string().contains("client `*.client.funk`"),
        "{error}"
    );
    let raw = Raw::new(Some(&clients), Behaviour::default());
    let reason = raw.refused_by(&n1, "n2").await;
    assert!(reason.contains("serverAuth"), "{reason}");
    let mixed = issue(&authority, &["n1.node.funk", "*.client.funk"], &[]);
    let error = read(&authority, &mixed).unwrap_err().to_string();
    assert!(error.contains("both node `n1` and client"), "{error}");
}

#[tokio::test]
async fn a_node_needs_a_certificate_for_both_ends_of_a_connection() {
    let authority = Authority::new().unwrap();
    let n1 = Node::start(&authority, "n1", 1);
    for one in [
        ExtendedKeyUsagePurpose::ClientAuth,
        ExtendedKeyUsagePurpose::ServerAuth,
    ] {
        let is_server = one == ExtendedKeyUsagePurpose::ServerAuth;
        let issued = issue(&authority, &["n2.node.funk"], &[one]);
        let error = read(&authority, &issued).unwrap_err().to_string();
        for part in [
            "node `n2`",
            "extended key usage",
            "serverAuth and clientAuth for a node",
        ] {
            assert!(error.contains(part), "{error}");
        }
        let raw = Raw::new(Some(&issued), Behaviour::default());
        if is_server {
            let reason = raw.rejected(n1.addr(), &hello("test", "n2", 1, 1)).await;
            assert!(reason.contains("clientAuth"), "{reason}");
        } else {
            let reason = raw.refused_by(&n1, "n2").await;
            assert!(reason.contains("serverAuth"), "{reason}");
        }
    }
}

#[tokio::test]
async fn a_certificate_that_ends_soon_is_in_the_log_and_among_the_warnings() {
    let authority = Authority::new().unwrap();
    let credentials = |name: &str, until| {
        // Until 2049 the last third of the lifetime is from 2022 on.
        let validity = Validity::days((1970, 1, 1), (until, 1, 1));
        let issued = authority
            .issue(&PeerName::Node(id(name)), validity)
            .unwrap();
        read(&authority, &issued).unwrap()
    };
    let ending = node("ending", credentials("ending", 2049));
    let expected = "the certificate of node `ending` expires on 2049-01-01 00:00 UTC; \
                    issue a new one with `funk ca issue DIR ending --force`";
    assert_eq!(ending.transport.warnings(), [expected]);
    warned(&["local=ending/1", expected]).await;
    ending
        .transport
        .set_credentials(credentials("ending", 4000))
        .unwrap();
    assert!(ending.transport.warnings().is_empty());

    let authority = Authority::with_validity(Validity::days((1970, 1, 1), (2049, 1, 1))).unwrap();
    let mut issued = authority.issue_node(&id("issued")).unwrap();
    // As some tools write it: with the whole chain.
    issued.certificate_pem += authority.certificate_pem();
    let issued = node("issued", read(&authority, &issued).unwrap());
    let warnings = issued.transport.warnings();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(
        warnings[0].contains("the authority `funk certificate authority` expires on 2049-01-01"),
        "{warnings:?}"
    );
}
