//! The rules J1 to J6, by example.
#![allow(clippy::disallowed_types, reason = "users' states have hash tables")]

macro_rules! states {
    ($($item:item)*) => { $(#[derive(Default, Clone, PartialEq, Debug, serde::Serialize, serde::Deserialize)] $item)* };
}

mod generated;

use std::collections::{BTreeMap, HashSet};

use serde::Deserialize;
use serde_json::{Value, json, value::RawValue};

use super::*;
use crate::EntityState;

#[track_caller]
fn fails<T>(result: Result<T, Problem>, path: &str, reason: Reason) {
    let message = result.err().map(|problem| problem.to_string());
    assert_eq!(
        message,
        Some(format!("`{path}` {reason}").replace("`$`", "it"))
    );
}

/// What a program stores after this change.
fn changed<T: EntityState>(stored: &str, change: impl FnOnce(&mut T)) -> Result<String, Problem> {
    let mut state = decode(stored.as_bytes())?;
    change(&mut state);
    Ok(String::from_utf8(encode(&state, Some(stored.as_bytes()))?.0).unwrap())
}

fn rewritten<T: EntityState>(stored: &str) -> Result<String, Problem> {
    changed::<T>(stored, |_| ())
}

#[test]
fn j1_a_value_that_would_read_back_differently_is_rejected() {
    states! {
        #[serde(untagged)] enum Order { #[default] New, Placed { id: u8 }, Paid { id: u8, cents: u32 }, Small(u8), Large(u64) }
        struct Cart { #[serde(default = "ten", skip_serializing_if = "Option::is_none")] coupon: Option<u8> }
        struct Tags { #[serde(skip_serializing_if = "Vec::is_empty")] tags: Vec<u8> }
    }
    fn ten() -> Option<u8> {
        Some(10)
    }
    let deep = (0..200).fold(Value::Null, |inner, _| Value::Array(vec![inner]));
    for (result, path) in [
        (encode(&(1, f64::NAN), None), "$[1]"),
        (encode(&vec![None, Some(f32::INFINITY)], None), "$[1]"),
        (
            encode(
                &BTreeMap::from([("s3cret".to_owned(), Some(None::<u8>))]),
                None,
            ),
            "$.*",
        ),
        (encode(&Order::Paid { id: 1, cents: 5 }, None), "$.cents"),
        (encode(&Order::Large(1), None), "$"),
        (encode(&Cart { coupon: None }, None), "$.coupon"),
        (encode(&Tags::default(), None), "$.tags"),
        (encode(&deep, None), "$"),
    ] {
        fails(result, path, Reason::Altered);
    }
    fails(
        encode(&[BTreeMap::from([((1, 2), 3)])], None),
        "$[0]",
        Reason::Key,
    );
}

#[test]
fn j2_a_mismatch_shows_stored_data_only_in_the_log() {
    states! { struct User { sessions: BTreeMap<String, Vec<u8>> } }
    let read = || rewritten::<User>(r#"{"sessions":{"t0ken":[1,"s3cret"]}}"#);
    fails(read(), "$.sessions.*[1]", Reason::Mismatch);
    let logged = format!("{:#}", read().unwrap_err());
    assert!(
        logged.contains("t0ken") && logged.contains("s3cret"),
        "{logged}"
    );
    for wrong in ["[]", "null", "{", ""] {
        fails(rewritten::<User>(wrong), "$", Reason::Mismatch);
    }
}

#[test]
fn j3_a_required_field_comes_from_the_same_path_in_the_default() {
    states! {
        struct Account { #[serde(alias = "sum")] wei: u128, owner: Holder, heir: Option<Holder>, plan: Plan }
        struct Holder { age: u8 }
        enum Plan { #[default] Free, Paid { cents: u8 } }
    }
    assert_eq!(
        rewritten::<Account>(r#"{"sum":20000000000000000001,"owner":{}}"#).unwrap(),
        r#"{"wei":20000000000000000001,"owner":{"age":0},"heir":null,"plan":"Free"}"#
    );
    fails(
        rewritten::<Account>(r#"{"heir":{}}"#),
        "$.heir",
        Reason::Missing("age"),
    );
    fails(
        rewritten::<Account>(r#"{"plan":{"Paid":{}}}"#),
        "$.plan.Paid",
        Reason::Missing("cents"),
    );
    fails(
        rewritten::<Account>(r#"{"owner":{"years":3}}"#),
        "$.owner.age",
        Reason::Renamed,
    );
}

#[test]
fn j3_a_removed_map_entry_stays_removed() {
    #[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
    struct Channels(BTreeMap<String, bool>);
    impl Default for Channels {
        fn default() -> Self {
            Self([("email".into(), true)].into())
        }
    }
    states! {
        struct User { notify: Channels, contact: Contact }
        struct Contact { email: String }
        struct Flat { #[serde(flatten)] user: User }
    }
    let (stored, filled) = (
        r#"{"notify":{},"contact":{}}"#,
        r#"{"notify":{},"contact":{"email":""}}"#,
    );
    assert_eq!(rewritten::<User>(stored).unwrap(), filled);
    assert_eq!(rewritten::<Flat>(stored).unwrap(), filled);
    assert_eq!(decode::<User>(b"{}").unwrap(), User::default());
    fails(
        rewritten::<Flat>(r#"{"contact":{"mail":"a"}}"#),
        "$.contact.email",
        Reason::Renamed,
    );
}

#[test]
fn j3_a_renamed_field_does_not_read_as_empty() {
    states! {
        struct Device { label: Option<String>, #[serde(default)] parts: Vec<Part> }
        struct Part { #[serde(default, alias = "n")] count: u8, size: Option<u8> }
        struct Flat { #[serde(flatten)] device: Device }
    }
    for (stored, path) in [
        (r#"{"note":"a","parts":[]}"#, "$.label"),
        (r#"{"label":null,"items":[]}"#, "$.parts"),
        (
            r#"{"label":null,"parts":[{"sum":5,"size":1}]}"#,
            "$.parts[0].count",
        ),
        (
            r#"{"label":null,"parts":[{"n":5,"width":1}]}"#,
            "$.parts[0].size",
        ),
    ] {
        fails(decode::<Device>(stored.as_bytes()), path, Reason::Renamed);
        fails(
            decode_row::<Device>(stored.as_bytes()),
            path,
            Reason::Renamed,
        );
        let flat = decode::<Flat>(stored.as_bytes());
        assert_eq!(flat.unwrap_err().reason, Reason::Renamed, "{stored}");
    }
    for (stored, is_known) in [
        (r#"{"parts":[{}]}"#, true),
        (
            r#"{"label":null,"parts":[{"n":5,"size":1,"new":2}]}"#,
            false,
        ),
    ] {
        assert_eq!(decode_row::<Device>(stored.as_bytes()).unwrap().1, is_known);
    }
}

#[test]
fn j4_aliases_and_omitted_fields_are_not_unknown() {
    states! {
        struct Cart { #[serde(alias = "total")] sum: u8, #[serde(skip_serializing_if = "Option::is_none")] note: Option<Value> }
        struct Flat { #[serde(flatten)] cart: Cart }
        struct User { #[serde(alias = "basket")] cart: Cart }
    }
    let (stored, kept) = (
        r#"{"total":1,"note":null,"new":1.10}"#,
        r#"{"sum":2,"new":1.10}"#,
    );
    assert_eq!(
        changed(stored, |cart: &mut Cart| cart.sum = 2).unwrap(),
        kept
    );
    assert_eq!(
        changed(stored, |flat: &mut Flat| flat.cart.sum = 2).unwrap(),
        kept
    );
    assert_eq!(
        rewritten::<User>(r#"{"basket":{"sum":1,"new":2}}"#).unwrap(),
        r#"{"cart":{"sum":1,"new":2}}"#
    );
}

#[test]
fn j4_unknown_fields_stay_with_their_variant() {
    states! {
        #[serde(tag = "type")] enum Refund { #[default] None, Asked { why: String }, Paid { why: String } }
        struct Flat { #[serde(flatten)] refund: Refund }
    }
    let stored = r#"{"type":"Asked","why":"a","by":"ann"}"#;
    let (asked, paid) = (
        || Refund::Asked { why: "b".into() },
        || Refund::Paid { why: "a".into() },
    );
    let kept = r#"{"type":"Asked","why":"b","by":"ann"}"#;
    assert_eq!(changed(stored, |refund| *refund = asked()).unwrap(), kept);
    assert_eq!(
        changed(stored, |flat: &mut Flat| flat.refund = asked()).unwrap(),
        kept
    );
    assert_eq!(
        changed(stored, |refund| *refund = paid()).unwrap(),
        r#"{"type":"Paid","why":"a"}"#
    );
    fails(
        changed(stored, |flat: &mut Flat| flat.refund = paid()),
        "$",
        Reason::UnknownLost,
    );
}

#[test]
fn j4_a_list_element_that_cannot_be_recognised_fails_the_write() {
    states! { #[derive(Eq, Hash)] struct Item { n: u8 } }
    let stored = r#"[{"n":1,"size":"S"},{"n":1,"size":"L"},{"n":2,"size":"M"},{"n":3}]"#;
    let change = |change: fn(&mut Vec<Item>)| changed(stored, change);
    assert_eq!(
        change(|items| items[3].n = 4).unwrap(),
        stored.replace('3', "4")
    );
    assert_eq!(
        change(|items| items.retain(|item| item.n == 2)).unwrap(),
        r#"[{"n":2,"size":"M"}]"#
    );
    fails(change(|items| items[2].n = 4), "$[2]", Reason::UnknownLost);
    fails(
        change(|items| _ = items.remove(0)),
        "$[1]",
        Reason::UnknownLost,
    );
    fails(rewritten::<HashSet<Item>>(stored), "$", Reason::UnknownLost);
}

#[test]
fn j4_raw_and_deeply_nested_values_are_kept_as_text() {
    #[derive(Default, Serialize, Deserialize)]
    struct Hook {
        body: Box<RawValue>,
    }
    let deep = "[".repeat(1_000) + &"]".repeat(1_000);
    let stored =
        format!(r#"{{"body":{{ "b": 1.0, "a": 2 }},"deep":{deep},"odd":{{"\ud800":1e999}}}}"#);
    assert_eq!(rewritten::<Hook>(&stored).unwrap(), stored);
}

#[test]
fn j4_probes_are_shared_and_bounded() {
    states! { #[serde(tag = "a")] enum Event { #[default] Seen } }
    let list = |name: fn(u32) -> String| {
        Value::from_iter((0..80).map(|n| json!({"a": "Seen", name(n): "x".repeat(6_000)})))
            .to_string()
    };
    let alike = list(|_| "by".into());
    assert!(rewritten::<Vec<Event>>(&alike).unwrap() == alike);
    let problem = rewritten::<Vec<Event>>(&list(|n| format!("by{n}"))).unwrap_err();
    assert_eq!(problem.reason, Reason::UnknownLost);
}

#[test]
fn j5_a_message_is_not_read_without_a_field_that_has_a_value() {
    states! { struct Pay { items: Vec<Item> } struct Item { cents: u8 } }
    let read = |json: &str| decode_message::<Pay>(json.as_bytes());
    assert!(read(r#"{"items":[{"cents":1,"currency":null}]}"#).is_ok());
    let foreign = read(r#"{"note":null,"items":[{"cents":1,"currency":"EUR"}]}"#);
    fails(foreign, "$.items[0].currency", Reason::UnknownInMessage);
}

#[test]
fn a_migration_keeps_the_digits_of_every_number() {
    let (exact, plain) = (
        r#"[20000000000000000001,100000000000000000000,-9223372036854775809,0.10000000000000000001,1e999,1e-999,{"$json":"1"}]"#,
        "[18446744073709551615,-9223372036854775808,0.1,-2.5e-7]",
    );
    let versions = Versions {
        migrate: Some(&|_, old| {
            assert_eq!(old["exact"][0], json!({"$json": "20000000000000000001"}));
            assert!(
                old["plain"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .all(Value::is_number)
            );
            Ok(json!([old["exact"], old["plain"]]))
        }),
        ..Versions::only(2)
    };
    let old = format!(r#"{{"exact":{exact},"plain":{plain}}}"#);
    let new = versions.upgrade(1, old.as_bytes()).unwrap();
    assert_eq!(str::from_utf8(&new).unwrap(), format!("[{exact},{plain}]"));
}
