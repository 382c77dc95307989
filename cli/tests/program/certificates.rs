//! Certificates that are replaced while nodes run, and what is said of those that end.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use funk::NodeId;
use funk_quic::{Authority, PeerName, Validity};
use serde_json::Value;

use crate::common::{Ran, Scratch, until};

/// `funk ca init`, and `funk ca issue` for some nodes and the client.
fn authority(scratch: &Scratch, name: &str, nodes: &[&str]) {
    let dir = scratch.join(name);
    scratch.funk(&["ca", "init", &dir]).succeeds();
    for node in nodes {
        scratch.funk(&["ca", "issue", &dir, node]).succeeds();
    }
    scratch
        .funk(&["ca", "issue", &dir, "cli", "--client"])
        .succeeds();
}

/// A directory for `--tls` with files of one authority, which trusts some.
fn copy(scratch: &Scratch, dir: &str, from: &str, names: &[&str], trusted: &[&str]) {
    let (dir, from) = (scratch.path().join(dir), scratch.path().join(from));
    fs::create_dir_all(&dir).unwrap();
    let certificates = trusted.iter().map(|authority| {
        fs::read_to_string(scratch.path().join(authority).join("ca.pem")).unwrap()
    });
    fs::write(dir.join("ca.pem"), certificates.collect::<String>()).unwrap();
    for name in names {
        for ending in ["key", "pem"] {
            let file = format!("{name}.{ending}");
            fs::copy(from.join(&file), dir.join(&file)).unwrap();
        }
    }
}

/// The steps of `docs/operating/certificates.md`: the old certificates become worthless, and no node is restarted.
#[test]
fn a_running_cluster_gets_new_certificates_and_another_authority_from_its_files() {
    let scratch = Scratch::new("renewed");
    let nodes = ["n1", "n2"];
    authority(&scratch, "old", &nodes);
    authority(&scratch, "new", &["n1", "n2", "n3"]);
    copy(&scratch, "tls", "old", &nodes, &["old"]);
    copy(&scratch, "old-client", "old", &["cli"], &["old", "new"]);
    copy(&scratch, "new-client", "new", &["cli"], &["new"]);
    let tls = scratch.join("tls");
    let start = |name: &str, more: &[&str]| {
        let node = ["--name", name, "--listen", "127.0.0.1:0", "--tls", &tls];
        scratch.node(&[&node[..], more].concat())
    };
    let mut first = start("n1", &[]);
    first.operational();
    let addr = first.addr.to_string();
    let mut second = start("n2", &["--join", &addr]);
    second.operational();
    let addrs = [first.addr, second.addr].map(|addr| addr.to_string());
    let status = |addr: &str, client: &str| {
        scratch.funk(&["status", "--connect", addr, "--tls", &scratch.join(client)])
    };
    status(&addr, "old-client").succeeds();
    status(&addr, "new-client").fails(1, &["another authority"]);

    // A certificate whose key has not arrived yet: the old one goes on.
    let new = |file: &str| scratch.path().join("new").join(file);
    fs::copy(new("n1.pem"), Path::new(&tls).join("n1.pem")).unwrap();
    first.logs(&["new certificate files are not used", "n1.key does not fit"]);
    status(&addr, "old-client").succeeds();

    copy(&scratch, "tls", "new", &nodes, &["old", "new"]);
    for addr in &addrs {
        until(|| status(addr, "new-client"), |ran| ran.status == Some(0));
        status(addr, "old-client").succeeds();
    }
    copy(&scratch, "tls", "new", &["n1", "n2", "n3"], &["new"]);
    for addr in &addrs {
        let refused = |ran: &Ran| ran.status == Some(1) && ran.err.contains("another authority");
        until(|| status(addr, "old-client"), refused);
        status(addr, "new-client").succeeds();
    }
    // Somebody who knows only the new authority is accepted by both, and the three work together.
    let mut third = start("n3", &["--join", &addr]);
    third.operational();
    let call = [
        "call",
        "--increment",
        "--idempotent",
        "--connect",
        &addr,
        "--tls",
        &scratch.join("new-client"),
        "apples",
    ];
    scratch.funk(&call).succeeds();
    let log = first.log();
    assert_eq!(log.matches("are not used").count(), 1, "{log}");
}

/// Its files would take the place of the authority's, and nothing could be issued any more.
#[test]
fn no_certificate_is_issued_under_the_name_of_the_authoritys_own_files() {
    let scratch = Scratch::new("ca-name");
    authority(&scratch, "certs", &[]);
    let dir = scratch.join("certs");
    let files = || ["ca.pem", "ca.key"].map(|file| fs::read(Path::new(&dir).join(file)).unwrap());
    let before = files();
    for more in [&[][..], &["--force"], &["--force", "--client"]] {
        let issued = scratch.funk(&[&["ca", "issue", &dir, "ca"], more].concat());
        issued.fails(2, &["the name `ca`", "ca.key", "choose another name"]);
    }
    assert!(files() == before);
}

#[test]
fn a_certificate_that_ends_soon_is_in_the_log_and_the_status() {
    let scratch = Scratch::new("ends");
    let authority = Authority::new().unwrap();
    let write = |name: &str, text: &str| {
        let path = scratch.path().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
    };
    write("ca.pem", authority.certificate_pem());
    let [node, client] = [PeerName::Node, PeerName::Client];
    // Its last third begins in 2022.
    let ending = Validity::days((1970, 1, 1), (2049, 1, 1));
    for (name, validity) in [
        (node(id("n1")), ending),
        (client(id("cli")), Validity::UNLIMITED),
    ] {
        let issued = authority.issue(&name, validity).unwrap();
        write(&format!("{}.pem", name.name()), &issued.certificate_pem);
        write(&format!("{}.key", name.name()), &issued.key_pem);
    }
    let tls = scratch.join("");
    let node = scratch.node(&["--name", "n1", "--listen", "127.0.0.1:0", "--tls", &tls]);
    let warning = "the certificate of node `n1` expires on 2049-01-01 00:00 UTC; \
                   issue a new one with `funk ca issue DIR n1 --force`";
    node.logs(&["WARN", warning]);
    let status = ["status", "--connect", &node.addr.to_string(), "--tls", &tls];
    let table = scratch.funk(&status).succeeds();
    assert!(
        table.contains(&format!("\nwarning   {warning}\n")),
        "{table}"
    );
    let json = scratch.funk(&[&status[..], &["--json"]].concat()).json();
    assert_eq!(json[0]["warnings"], Value::from(vec![warning]));
}

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}
