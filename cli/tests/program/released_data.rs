//! What earlier releases have stored opens whole.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::BufReader;
use std::path::Path;

use funk::{Epoch, FencedDir, FencedError};
use funk_harness::fleet::{Fleet, Site};
use serde_json::{Value, json};

use crate::common::Scratch;

/// Three nodes of an earlier release (store format 1) after 10,600 increments, 212 to each of 50 counters.
const STORE_OF_7B1E7F9: &str = "store-1-7b1e7f9.tar.xz";
/// Three nodes of the second release (store format 1), and the file `values` with a line for each of their 50 counters.
/// Their log has an operator's orders, too: n2 is cordoned, so it would serve nothing alone.
const STORE_OF_98A61C3: &str = "store-1-98a61c3.tar.xz";
/// The folder `counters` of a `FencedDir` of the second release.
const FENCED_DIR_OF_98A61C3: &str = "fenced-dir-98a61c3.tar.xz";

/// The tar file in an archive of `tests/released`.
pub(crate) fn decompress(name: &str) -> Vec<u8> {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
    let mut packed = BufReader::new(File::open(archive.join(name)).unwrap());
    let mut unpacked = Vec::new();
    lzma_rs::xz_decompress(&mut packed, &mut unpacked).unwrap();
    unpacked
}

pub(crate) fn unpack(name: &str, into: &Path) {
    tar::Archive::new(&decompress(name)[..])
        .unpack(into)
        .unwrap();
}

/// The three nodes whose released directories are in `folder`, at the addresses that their logs name. Claim
/// [`FixedPorts::Released`](funk_harness::ports::FixedPorts::Released) before you start them.
pub(crate) fn released_fleet<'a>(scratch: &'a Scratch, folder: &str) -> Fleet<'a> {
    let sites = (8201..=8203).map(|port| Site::here(([127, 0, 0, 1], port).into()));
    Fleet::at(scratch, sites, None).shards(64).stored_in(folder)
}

#[test]
fn the_store_of_7b1e7f9_opens_whole() {
    let scratch = Scratch::new("store-1");
    unpack(STORE_OF_7B1E7F9, scratch.path());
    for (node, first) in [("n1", 5_014), ("n2", 5_019), ("n3", 5_014)] {
        let inspect = ["inspect", "--data-dir", &scratch.join(node), "--json"];
        let found = scratch.funk(&inspect).json().remove(0);
        assert_eq!(found["node"], node);
        assert_eq!(found["format_version"], 1);
        assert_eq!(found["torn_bytes"], 0);
        let log = &found["log"];
        let entries = 10_612 - first + 1;
        assert_eq!(
            (&log["first"], &log["last"], &log["entries"]),
            (&json!(first), &json!(10_612), &json!(entries))
        );
        // What its snapshot holds is gone from the log, but for what others may need.
        assert_eq!(found["snapshot"]["last"], first + 4_999);
        assert_eq!(
            found["membership"]["voters"][0].as_array().unwrap().len(),
            3
        );
    }

    let values: Vec<u64> = recovered_counters(&scratch, "n1").into_values().collect();
    assert_eq!(values, [212; 50]);
}

#[test]
fn the_store_of_98a61c3_opens_whole() {
    let scratch = Scratch::new("store-98a61c3");
    unpack(STORE_OF_98A61C3, scratch.path());
    let values = fs::read_to_string(scratch.join("values")).unwrap();
    let expected: BTreeMap<String, u64> = values
        .lines()
        .map(|line| line.split_once(' ').unwrap())
        .map(|(key, value)| (key.to_owned(), value.parse().unwrap()))
        .collect();
    assert_eq!(expected.len(), 50);
    for node in ["n1", "n2", "n3"] {
        let inspect = ["inspect", "--data-dir", &scratch.join(node), "--json"];
        let found = scratch.funk(&inspect).json().remove(0);
        assert_eq!(found["node"], node);
        assert_eq!(found["format_version"], 1);
        assert_eq!(found["torn_bytes"], 0);
        assert_eq!(found["snapshot"]["last"], 10_002);
        assert_eq!(found["log"]["last"], 12_011);
    }
    assert_eq!(recovered_counters(&scratch, "n1"), expected);
}

#[tokio::test]
async fn the_fenced_dir_of_98a61c3_opens_whole() {
    const TOKEN: Epoch = Epoch(1_798_236_696_515_074);
    let (older, newer) = (Epoch(TOKEN.0 - 1), Epoch(TOKEN.0 + 1));
    let scratch = Scratch::new("fenced-dir-98a61c3");
    unpack(FENCED_DIR_OF_98A61C3, scratch.path());
    let open = || FencedDir::open(scratch.join("counters")).unwrap();
    let names = ["ann", "Bob", "a/b", "café"];

    let dir = open();
    for name in names {
        // First, so that only the stored token can reject it.
        let stale = dir.write(name, older, "stale").await;
        assert!(
            matches!(stale, Err(FencedError::Stale { newest: TOKEN, .. })),
            "{name}: {stale:?}"
        );
        assert_eq!(dir.read(name, TOKEN).await.unwrap().unwrap(), b"2");
        dir.write(name, newer, name).await.unwrap();
    }
    drop(dir);

    let dir = open();
    for name in names {
        let stale = dir.read(name, TOKEN).await;
        assert!(
            matches!(stale, Err(FencedError::Stale { newest, .. }) if newest == newer),
            "{name}: {stale:?}"
        );
        let content = dir.read(name, newer).await.unwrap().unwrap();
        assert_eq!(content, name.as_bytes());
        // The released content must not come back.
        dir.remove(name, newer).await.unwrap();
        assert_eq!(dir.read(name, newer).await.unwrap(), None, "{name}");
    }
}

/// Forms a new cluster from the directory of one node, and reads the counters `k-0` to `k-49`.
fn recovered_counters(scratch: &Scratch, name: &str) -> BTreeMap<String, u64> {
    let dir = scratch.join(name);
    let recover = [
        "recover",
        "--data-dir",
        &dir,
        "--force-new-cluster",
        "--yes",
    ];
    scratch.funk(&recover).succeeds();
    let mut node = scratch.node(&[
        "--name",
        name,
        "--listen",
        "127.0.0.1:0",
        "--data-dir",
        &dir,
    ]);
    node.operational();
    let addr = node.addr.to_string();
    let all = [
        "call",
        "--connect",
        &addr,
        "--get",
        "k",
        "--keys",
        "50",
        "--in-turn",
        "--count",
        "50",
        "--json",
    ];
    let mut calls = scratch.funk(&all).json();
    let summary = calls.pop().unwrap();
    assert_eq!(summary["summary"]["ok"], 50);
    let counter = |call: &Value| {
        let key = call["key"].as_str().unwrap();
        (key.to_owned(), call["value"].as_u64().unwrap())
    };
    calls.iter().map(counter).collect()
}
