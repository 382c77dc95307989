//! Typed entities that release f53d3f0 has stored keep their values, versions, timers and receipts. The archive has a README.

mod program;

use std::fs;
use std::path::PathBuf;

use crate::postgres_server::{Postgres, TIMEOUT};
use crate::world::until;
use program::{Deposit, PROFILES, Program, Replace, profile};

/// Reads a file of this folder.
pub(crate) fn fixture(name: &str) -> Vec<u8> {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/state/released");
    fs::read(PathBuf::from(folder).join(name)).unwrap()
}

struct Archive(PathBuf);

impl Archive {
    fn unpack(test: &str) -> Self {
        let dir = std::env::temp_dir().join(format!("funk-released-{test}-{}", std::process::id()));
        let (mut packed, mut tar) = (
            &include_bytes!("typed-entities-1-f53d3f0.tar.xz")[..],
            Vec::new(),
        );
        lzma_rs::xz_decompress(&mut packed, &mut tar).unwrap();
        tar::Archive::new(&tar[..]).unpack(&dir).unwrap();
        Self(dir)
    }

    fn export(&self) -> String {
        fs::read_to_string(self.0.join("export.jsonl")).unwrap()
    }

    async fn start(&self, dir: &str, store: &str) -> Program {
        Program::start(&self.0.join(dir), store, false).await
    }
}

impl Drop for Archive {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Ann has had further deposits since these replies.
async fn check_receipts(program: &Program) {
    assert_eq!(program.ask("ann", Deposit(7), "stored").await, 7);
    // It does not run again, but that release did not record whose response it is (rule E13).
    assert_eq!(program.post("/ann", "posted").await.0, 409);
}

async fn check_entities(program: Program, archive: &Archive) {
    let fired = until(async || !program.export().await.contains("interest"));
    tokio::time::timeout(TIMEOUT, fired).await.unwrap();
    let expected = archive.export();
    let overdue = expected.lines().find(|line| line.contains("interest"));
    let paid =
        r#"{"kind":"account","key":"overdue","version":2,"state":{"cents":1000,"deposits":0}}"#;
    let expected = expected.replace(overdue.unwrap(), paid);
    assert_eq!(program.export().await, expected);

    for n in 0..PROFILES {
        let former = program.ask(&n.to_string(), Replace(n), "new").await;
        assert_eq!(former, format!("{:?}", profile(n)));
    }
    assert_eq!(
        program.export().await,
        expected,
        "the same values are written as the same JSON"
    );
    for (key, cents) in [
        ("version-1", 301),
        ("older", 41),
        ("newer", 56),
        ("ann", 11),
    ] {
        assert_eq!(program.ask(key, Deposit(1), "new").await, cents, "{key}");
    }
    assert!(
        program
            .export()
            .await
            .contains(r#"{"cents":56,"deposits":2,"iban":"DE02"}"#)
    );
    program.cluster.stop().await;
}

#[tokio::test]
async fn the_log_of_f53d3f0_opens() {
    let archive = Archive::unpack("log");
    let program = archive.start("log", "log").await;
    check_receipts(&program).await;
    check_entities(program, &archive).await;
}

#[tokio::test]
async fn the_database_of_f53d3f0_opens() {
    let Some(mut postgres) = Postgres::create() else {
        return;
    };
    let archive = Archive::unpack("postgres");
    postgres.start(&[]);
    postgres.restore(&archive.0.join("postgres.sql"));
    let program = archive.start("postgres", &postgres.url()).await;
    check_receipts(&program).await;
    check_entities(program, &archive).await;
}

#[tokio::test]
async fn the_export_of_f53d3f0_is_imported() {
    let archive = Archive::unpack("export");
    let program = archive.start("empty", "log").await;
    program.import(&archive.export()).await;
    check_entities(program, &archive).await;
}
