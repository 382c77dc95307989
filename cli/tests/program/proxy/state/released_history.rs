//! What release 28f5dc82 has stored, with its backup, its feed and its archives.

use std::sync::LazyLock;

use serde_json::{Value, json};

use super::puppet::send;
use super::released::Opened;
use super::upgrade::with_postgres;
use crate::common::{HANG, Scratch, heavy};
use crate::released_data::decompress;

/// For each store, the directories of three killed proxies with `--feed 4`, and an archive. Also a dump of PostgreSQL, and a backup.
///
/// `expected.json` has two `rounds` of values of the kind `order`. For each store it has a `time` between the rounds, and the feed's
/// `position` at that time. The jobs of `7` and `8`, and the rejected message of `10`, precede that time.
const HISTORY_OF_28F5DC82: &str = "history-28f5dc82.tar.xz";

/// The unpacked files.
struct Release {
    scratch: Scratch,
    expected: Value,
}

impl Release {
    fn unpack(test: &str) -> Self {
        // Shared by the tests, because unoptimised code takes seconds to decompress it.
        static TAR: LazyLock<Vec<u8>> = LazyLock::new(|| decompress(HISTORY_OF_28F5DC82));
        let scratch = Scratch::new(test);
        tar::Archive::new(&TAR[..]).unpack(scratch.path()).unwrap();
        let expected = std::fs::read_to_string(scratch.join("expected.json")).unwrap();
        Self {
            scratch,
            expected: expected.parse().unwrap(),
        }
    }

    /// `name` is `log` or `postgres`, and `store` is the value of `--state`.
    fn open_directories(&self, name: &str, store: &str) {
        let _heavy = heavy();
        let opened = Opened::directories(&self.scratch, name, &format!("{store} --feed 4"));
        self.check_values(&opened.lines(), 1);

        let position = self.expected[name]["position"].as_str().unwrap();
        let changes = opened.state(&["changes", "--from", position]);
        assert!(
            changes.iter().all(|change| change["type"] == "value"),
            "{changes:?}"
        );
        assert_eq!(changes.len(), self.check_values(&changes, 1));
        check_jobs_and_messages(&opened);
    }

    fn restore_backup(&self, store: &str) {
        let opened = Opened::restored(&self.scratch, store);
        self.check_values(&opened.lines(), 1);
        check_jobs_and_messages(&opened);
    }

    fn restore_archive(&self, name: &str, store: &str) {
        let url = format!("file://{}-archive", self.scratch.join(name));
        let time_ms = (self.expected[name]["time"].as_u64().unwrap() * 1_000).to_string();
        let command = ["restore", "--replace", "--archive", &url, "--at", &time_ms];
        let opened = Opened::loaded_into(&self.scratch, store, &command);
        self.check_values(&opened.lines(), 0);
        // The archive is another cluster's, so the restore has ended suspended.
        opened.order(&["resume"]);
        check_jobs_and_messages(&opened);
    }

    /// Checks that lines of an export or of the feed have exactly the values of a round, counted from 0. Returns the number of keys.
    #[track_caller]
    fn check_values(&self, lines: &[Value], round: usize) -> usize {
        let mut values = json!({});
        for line in lines.iter().filter(|line| line["part"].is_null()) {
            assert_eq!(line["kind"], "order", "{line}");
            values[line["key"].as_str().unwrap()] = line["text"].clone();
        }
        assert_eq!(values, self.expected["rounds"][round]);
        values.as_object().unwrap().len()
    }
}

fn check_jobs_and_messages(opened: &Opened<'_>) {
    let rejected = opened.state(&["messages", "--rejected"]);
    assert_eq!(rejected.len(), 1, "{rejected:?}");
    let message = &rejected[0];
    assert_eq!(
        [
            &message["key"],
            &message["message"]["text"],
            &message["reason"]
        ],
        ["10", "two tickets", "sold out"]
    );

    opened.finish_fulfil(|job| {
        // 201 would tell the program to run the step again.
        job.state("POST", "/steps/charge?errors=true")
            .is(203, "declined");
    });

    let _client = send(&opened.http, "GET /orders/8", "", b"");
    let handler = opened.requests.recv_timeout(HANG).unwrap();
    let outcome = handler.state("GET", "/result?kind=order&key=8&job=fulfil");
    let outcome: Value = outcome.text().parse().expect(&outcome.head);
    assert_eq!(
        [&outcome["state"], &outcome["text"]],
        ["ended", "declined cash"]
    );
}

#[test]
fn the_log_store_of_28f5dc82_opens_with_its_feed() {
    Release::unpack("log-28f5dc82").open_directories("log", "log");
}

#[test]
fn the_database_of_28f5dc82_opens_with_its_feed() {
    with_postgres(|postgres| {
        let release = Release::unpack("postgres-28f5dc82");
        postgres.restore(&release.scratch.path().join("postgres.sql"));
        release.open_directories("postgres", &postgres.url());
    });
}

#[test]
fn the_backup_of_28f5dc82_is_restored_into_each_store() {
    let release = Release::unpack("backup-28f5dc82");
    release.restore_backup("log");
    with_postgres(|postgres| release.restore_backup(&postgres.url()));
}

#[test]
fn each_archive_of_28f5dc82_is_restored_to_the_time_between_the_rounds() {
    let release = Release::unpack("archives-28f5dc82");
    release.restore_archive("log", "log");
    with_postgres(|postgres| release.restore_archive("postgres", &postgres.url()));
}
