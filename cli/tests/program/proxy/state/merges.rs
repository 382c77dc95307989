//! A job's write is merged with the changes that it has not seen (rule W25).

use serde_json::{Value, json};

use super::collections::request;
use super::indexes::{asked, derive};
use super::job_world::{Job, Outcome, World};
use super::puppet::send_to;

fn read(job: &Job) -> Outcome<Value> {
    Ok(serde_json::from_str(&job.get()?).unwrap())
}

/// Runs a job that reads `base`, and stores `ours` after a request has stored `theirs`. Returns the value, or the job's error.
fn merge(world: &World, base: &str, ours: &str, theirs: &str) -> Result<String, String> {
    world.start(base);
    let program = |job: &Job| {
        job.get()?;
        job.step_beside("slow", theirs)?;
        job.set(ours)
    };
    let ended = world.run(program);
    let value = world.proxy.value("k").text();
    if ended.is_err() {
        assert_eq!(value, theirs);
        // A replay has the same base, so it stops too.
        assert_eq!(world.run(program), ended);
        world.run(|job| job.step("slow")).unwrap();
    }
    ended.map(|()| value)
}

#[test]
fn w25_changes_of_different_fields_are_merged() {
    let world = World::new("state-merges-fields");
    for [base, ours, theirs, merged] in [
        [
            r#"{"z":1.10,"b":{"x":1,"y":1},"c":1,"d":1}"#,
            r#"{"z":1.10,"b":{"x":2,"y":1},"d":1,"e":123456789012345678901234567890}"#,
            r#"{"z":1.10,"b":{"x":1,"y":2},"c":1,"a\"":null}"#,
            r#"{"z":1.10,"b":{"x":2,"y":2},"a\"":null,"e":123456789012345678901234567890}"#,
        ],
        [
            r#"{"a":[1]}"#,
            r#"{"a":[1,2]}"#,
            r#"{"a":[1,3]}"#,
            r#"{"a":[1,3,2]}"#,
        ],
        [
            r#"{"a":[{"x":1,"y":2}]}"#,
            r#"{"a": [{"y": 2, "x": 1}]}"#,
            r#"{"a":[]}"#,
            r#"{"a":[]}"#,
        ],
        [
            "funk:v2\n{}",
            "funk:v2\n{\"a\":1}",
            "funk:v2\n{\"b\":1}",
            "funk:v2\n{\"b\":1,\"a\":1}",
        ],
    ] {
        assert_eq!(merge(&world, base, ours, theirs).unwrap(), merged);
    }
}

#[test]
fn w25_other_changes_are_conflicts() {
    let world = World::new("state-merges-conflicts");
    let large = ["a", "b"].map(|name| json!({name: "x".repeat(300_000)}).to_string());
    for [base, ours, theirs, why] in [
        [
            r#"{"a":{"n":1}}"#,
            r#"{"a":{"n":2}}"#,
            r#"{"a":{"n":2}}"#,
            "\"a.n\"",
        ],
        [r#"{"a":1}"#, "{}", "{}", "\"a\""],
        [r#"{"a":1}"#, r#"{"a":2}"#, "{}", "\"a\""],
        [r#"{"a":[1]}"#, r#"{"a":[2,3]}"#, r#"{"a":[1,4]}"#, "\"a\""],
        [r#"{"a":[1]}"#, r#"{"a":[1,2]}"#, r#"{"a":[]}"#, "\"a\""],
        [r#"{"a":[]}"#, r#"{"a":[1,2]}"#, r#"{"a":[1]}"#, "\"a\""],
        ["[]", "[1]", "[2]", "no JSON object"],
        ["{}", &large[0], &large[1], "would exceed"],
        ["{}", "funk:v2\n{\"a\":1}", r#"{"b":1}"#, "its version"],
    ] {
        let error = merge(&world, base, ours, theirs).unwrap_err();
        assert!(error.contains(why), "{error}");
    }
}

#[test]
fn w25_a_job_stops_at_a_conflict_until_it_reads_again() {
    let world = World::new("state-merges-payout");
    world.start(r#"{"cents":100}"#);
    let payout = |job: &Job, reads_again| {
        let mut account = read(job)?;
        let cents = account["cents"].as_u64().unwrap();
        job.step_beside(&format!("pay-{cents}"), r#"{"cents":150}"#)?;
        if reads_again {
            account = read(job)?;
        }
        job.set(json!({"cents": account["cents"].as_u64().unwrap() - cents}))
    };
    for _ in 0..3 {
        let error = world.run(|job| payout(job, false)).unwrap_err();
        for part in ["\"cents\"", "read it again", "update_once"] {
            assert!(error.contains(part), "{error}");
        }
    }
    world.run(|job| payout(job, true)).unwrap();
    world.has(r#"{"cents":50}"#, &["pay-100"]);
}

#[test]
fn w25_numbered_steps_keep_their_items() {
    let world = World::new("state-merges-batch");
    world.start(r#"{"items":["a","b"]}"#);
    let batch = |job: &Job| {
        let mut order = read(job)?;
        for (number, item) in order["items"].as_array().unwrap().iter().rev().enumerate() {
            job.step_with(&number.to_string(), || {
                let item = item.as_str().unwrap().to_owned();
                job.world.actions.borrow_mut().push(item);
                job.world.proxy.store("k", r#"{"items":["a","b","c"]}"#);
                Ok(())
            })?;
        }
        order["status"] = "shipped".into();
        job.set(order)?;
        job.sleep("pause")
    };
    world.run(batch).unwrap();
    let value = r#"{"items":["a","b","c"],"status":"shipped"}"#;
    world.has(value, &["0", "b", "1", "a"]);
}

#[test]
fn w25_the_last_committed_write_is_the_base_of_the_next() {
    let world = World::new("state-merges-twice");
    for sleeps in [false, true] {
        world.start(r#"{"status":"new","to":"old"}"#);
        let program = |job: &Job| {
            let mut order = read(job)?;
            order["status"] = "charging".into();
            job.set(&order)?;
            job.step_beside("charge", r#"{"status":"charging","to":"new"}"#)?;
            if sleeps {
                job.sleep("pause")?;
            }
            order["status"] = "paid".into();
            job.set(&order)?;
            job.send("POST", "/rollback", "")?;
            job.set(&order)?;
            job.set(&order)
        };
        world.run(program).unwrap();
        world.has(r#"{"status":"paid","to":"new"}"#, &["charge"]);
    }
}

#[test]
fn w25_a_row_is_merged_anew_when_its_try_has_lost_the_lock() {
    let world = World::new("state-merges-try");
    let store = |row: &str| request(&world.proxy, "k", &[&format!("PUT /maps/m/a {row}")], 200);
    store(r#"{"a":0,"b":0}"#);
    world.start("0");
    let program = |job: &Job| {
        job.send("GET", "/maps/m/a", "")?;
        let (_, id) = job.send("POST", "/steps/s?errors=true&tries=true&seen=0", "")?;
        let header = format!("funk-step: {}\r\n", &id[..32]);
        let put = |path: &str, body: &str| {
            let url = job.handler.url(path);
            send_to("PUT", &url, &header, body.as_bytes())
                .read()
                .is(204, "");
        };
        put("/maps/m/a", r#"{"a":1,"b":0}"#);
        // The commit of another branch takes the lock away.
        job.send("POST", "/commit", "")?;
        store(r#"{"a":0,"b":1}"#);
        put("/steps/s", "done");
        assert_eq!(job.send("GET", "/maps/m/a", "")?.1, r#"{"a":1,"b":1}"#);
        Ok(())
    };
    world.run(program).unwrap();
}

#[test]
fn w25_clearing_a_map_leaves_the_rows_of_others_watched() {
    let world = World::new("state-merges-clear");
    let store = |row: &str| request(&world.proxy, "k", &[&format!("PUT /maps/m/a {row}")], 200);
    store(r#"{"a":0,"b":0}"#);
    world.start("0");
    let program = |job: &Job| {
        job.send("GET", "/maps/m/a", "")?;
        job.step_with("slow", || {
            store(r#"{"a":0,"b":1}"#);
            Ok(())
        })?;
        job.send("DELETE", "/maps/other", "")?;
        job.send("PUT", "/maps/m/a", r#"{"a":1,"b":0}"#)?;
        assert_eq!(job.send("GET", "/maps/m/a", "")?.1, r#"{"a":1,"b":1}"#);
        Ok(())
    };
    world.run(program).unwrap();
}

#[test]
fn w25_a_job_cannot_go_on_after_a_conflict() {
    let world = World::new("state-merges-caught");
    world.start(r#"{"a":0}"#);
    let outcome = world.run(|job| {
        job.get()?;
        job.step_beside("slow", r#"{"a":1}"#)?;
        assert!(job.set(r#"{"a":2}"#).is_err());
        job.step("next")
    });
    assert!(outcome.is_err());
    world.has(r#"{"a":1}"#, &["slow"]);
}

#[test]
fn w25_a_merged_value_does_not_get_the_terms_of_the_copy() {
    let world = World::new("state-merges-terms");
    let program = |job: &Job, path: &str, terms: &str| {
        job.get()?;
        job.step_beside("slow", r#"{"a":1}"#)?;
        job.set(r#"{"b":1}"#)?;
        job.send("PUT", path, terms).map(drop)
    };
    world.start("{}");
    let explicit = world.run(|job| program(job, "/indexes/status/paid", ""));
    assert!(explicit.unwrap_err().contains("one by one"));
    let declared = world.run(|job| program(job, "/indexes/item?version=1", "copy\n"));
    declared.unwrap();
    let handler = asked(&world.proxy, "k");
    handler.state("GET", "/indexes/item").is(200, "[]");
    derive(handler);
    world.has(r#"{"a":1,"b":1}"#, &["slow"]);
}
