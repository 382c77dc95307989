//! Golden bytes of records, positions and the setting.

use funk::Epoch;

use super::changes::{Named, Note, Notes, Removal};
use super::control::Setting;
use super::*;
use crate::format::head::Collection;
use crate::format::keys::Owner;
use crate::format::record::{self, RecordKey, State};
use crate::types::feed::position::{Position, Progress, ScanCursor};
use crate::types::ids::CollectionId;
use crate::wire::encode;

const GOLDEN: &[u8] = b"\x01\xb6\0\0\0\xb9\x9f\xe2\xaf\x03\x05\x07\x03\x07\0\x04rooma\x01\x12\x01\x01\x01\x02\x5b\x5d\0\0\x01\
    \0\x01\x01l\x02\x01\x01\0\0\x01\x08\x22\x07\xe6\xc6\x32\xb6\x1e\x96\x4e\x1f\xb8\xe6\x12\xff\x4f\0\x8b\x0f\xc8\xa7c\
    \x8a\x5d\x52\x24\x19\0\0\0\0\0\0\0\x01\xff\0\0\x29\x07\xe6\xc6\x32\xb6\x1e\x96\x4e\x1f\xb8\xe6\x12\xff\x4f\0\
    \x8b\x0f\xc8\xa7c\x8a\x5d\x52\x24\x19\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\0\0\0\x01\x04\x01d\
    \0\0\x09\x3b\x01\0\x01\0\x01m\x01\x01\x01\x01\x01\x02\x01\x29\x07\xe6\xc6\x32\xb6\x1e\x96\x4e\x1f\xb8\xe6\x12\xff\x4f\
    \0\x8b\x0f\xc8\xa7c\x8a\x5d\x52\x24\x19\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\0\x03\0\x01e";

fn record(bytes: &[u8]) -> Record {
    Record {
        end: Boundary::default().after(bytes).on(1),
        time_ms: 9,
        bytes: bytes.to_vec().into(),
    }
}

#[test]
fn golden_bytes_of_a_record() {
    let entity = RecordKey::entity("room", b"a").unwrap();
    let mut stored = record::Record::default();
    stored.content.state = Some(State {
        version: 1,
        data: "[]".into(),
    });
    let log = Collection {
        id: CollectionId(2),
        first: 1,
        next: 1,
    };
    stored
        .content
        .edit_head(|head| head.logs.insert("l".to_owned(), log));
    let row = Owner::of(&entity).row(CollectionId(1), b"\xff");
    let entry = Owner::of(&entity).entry(log.id, 0);
    let note = Note {
        change: 0,
        dropped: vec![Named {
            is_log: false,
            name: "m".to_owned(),
            id: CollectionId(1),
        }],
        removal: Some(Removal::Expired),
        has_new_value: true,
        trimmed: vec![log.id],
    };
    let notes = Notes {
        entities: vec![note],
        overwritten: vec![(entry.clone(), "\0\x01e".into())],
    };
    let changes = vec![
        Change::new(entity.0, stored.encode(), Some(8)),
        Change::new(row, None, None),
        Change::new(entry, None, None),
    ];
    let mut batch = Batch::new(ShardId(3), Fence::new(Epoch(5), 7), changes);
    batch.deliveries = vec![(ShardId(4), Change::new("d".into(), None, None))];
    batch.stamp = Some(Stamp {
        time_ms: 9,
        notes: encode(&notes),
    });
    let mut bytes = Vec::new();
    Frame::of(&batch).unwrap().append_to(&mut bytes);
    assert_eq!(Bytes::from(bytes), GOLDEN);
    assert!(
        record(GOLDEN)
            .rows()
            .unwrap()
            .iter()
            .map(|(shard, row)| (*shard, row))
            .eq(batch.writes())
    );
}

#[test]
fn golden_changes_of_a_record() {
    let expected = [
        r#""row","kind":"room","key":"a","item_hex":"ff","map":"m""#,
        r#""map-cleared","kind":"room","key":"a","map":"m""#,
        r#""expired","kind":"room","key":"a""#,
        r#""value","kind":"room","key":"a","version":1,"state":[]"#,
        r#""entry","kind":"room","key":"a","text":"e","index":0,"log":"l""#,
        r#""log-trimmed","kind":"room","key":"a","index":1,"log":"l""#,
    ];
    let changes = record(GOLDEN).changes().unwrap();
    assert_eq!(changes.len(), expected.len());
    let parse = |line: String| serde_json::from_str::<serde_json::Value>(&line).unwrap();
    for (change, fields) in changes.iter().zip(expected) {
        assert_eq!(
            parse(change.to_json()),
            parse(format!(
                r#"{{"time_ms":9,"type":{fields},"position":"{}"}}"#,
                change.position
            ))
        );
    }
}

#[test]
fn no_damage_of_a_record_goes_unnoticed() {
    for at in 0..GOLDEN.len() {
        let mut flipped = GOLDEN.to_vec();
        flipped[at] ^= 1;
        assert!(record(&flipped).rows().is_err(), "flipped at {at}");
        assert!(
            at == 0 || record(&GOLDEN[..at]).rows().is_err(),
            "cut at {at}"
        );
    }
}

#[test]
fn golden_bytes_of_positions_and_the_setting() {
    let start = Boundary { offset: 2, sum: 3 };
    let cursor = ScanCursor {
        shard: ShardId(4),
        key: "k".into(),
        row: Some("r".into()),
    };
    for (progress, text) in [
        (Progress::Changes(4), "AQECAwAE0gzYEg"),
        (Progress::Scan(cursor), "AQECAwEEAWsBAXLHnGHs"),
    ] {
        let position = Position {
            point: start.on(1),
            progress,
        };
        assert_eq!(position.to_string(), text);
        assert_eq!(text.parse(), Ok(position));
        assert!(text.replacen('C', "D", 1).parse::<Position>().is_err());
    }
    let setting = Setting {
        retention_bytes: 4,
        timeline: 5,
        cluster: 6,
        generation: 7,
        start: Some(start),
    };
    assert_eq!(
        crate::engine::custody::encode(&setting),
        [1, 4, 5, 6, 7, 1, 2, 3][..]
    );
}
