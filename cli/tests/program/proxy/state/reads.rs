//! A job's own reads are replayed (rules W23 and W26).

use std::cell::RefCell;

use super::job_world::{Job, Stop, World};

#[test]
fn w23_a_replay_takes_the_branch_that_the_job_has_read() {
    let world = World::new("state-reads-branch");
    world.start("new");
    let program = |job: &Job| {
        if job.get()? != "new" {
            return job.step("refuse");
        }
        job.set("paying")?;
        job.step_with("charge", || match job.world.actions.borrow().len() {
            1 => Err(Stop::Fails("down".to_owned())),
            _ => Ok(()),
        })?;
        job.sleep("pack")?;
        job.step("ship")
    };
    assert_eq!(world.run(program).unwrap_err(), "down");
    world.run(program).unwrap();
    world.has("paying", &["charge", "charge", "ship"]);
}

#[test]
fn w23_a_copy_of_the_value_outlasts_steps_and_waits() {
    let world = World::new("state-reads-copy");
    for has_step in [false, true] {
        world.start("0");
        let twice = |job: &Job| {
            let number = job.number()?;
            if has_step {
                job.step("check")?;
            }
            job.set(number + 1)?;
            job.sleep("pause")?;
            job.set(number + 2)
        };
        world.run(twice).unwrap();
        world.proxy.value("k").is(200, "2");
    }
    world.start("50");
    let pay = |job: &Job| {
        let amount = job.number()?;
        // It differs in each attempt, as a time would.
        job.set(job.handler.url(""))?;
        job.sleep("notice")?;
        job.step(&format!("pay-{amount}"))?;
        job.set(0)
    };
    world.run(pay).unwrap();
    world.has("0", &["pay-50"]);
}

#[test]
fn w23_a_loop_over_the_entity_makes_each_round_once() {
    let world = World::new("state-reads-loop");
    world.start("0");
    let bill = |job: &Job| {
        while let month @ ..3 = job.number()? {
            job.step(&format!("bill-{month}"))?;
            job.set(job.number()? + 1)?;
            job.send("POST", "/logs/sent", "bill")?;
            job.sleep(&format!("month-{month}"))?;
        }
        job.send("POST", "/logs/sent", "end")?;
        job.step(&format!(
            "sent-{}",
            job.send("GET", "/logs/sent", "")?.1.matches("text").count()
        ))
    };
    world.run(bill).unwrap();
    world.has("3", &["bill-0", "bill-1", "bill-2", "sent-4"]);

    world.start("abc");
    let ship = |job: &Job| {
        for item in job.get()?.chars() {
            job.step(&format!("ship-{item}"))?;
            job.set(job.get()?.replace(item, "-"))?;
            job.sleep(&format!("rest-{item}"))?;
        }
        Ok(())
    };
    world.run(ship).unwrap();
    world.has("---", &["ship-a", "ship-b", "ship-c"]);
}

#[test]
fn w23_a_replay_gets_the_rows_and_the_replies_to_orders() {
    let world = World::new("state-reads-rows");
    world.start("0");
    let replies = RefCell::new(Vec::new());
    let program = |job: &Job| {
        let read = |path| job.send("GET", path, "");
        let own = [
            read("/maps/m/a")?,
            read("/snapshot/maps/m")?,
            read("/logs/l")?,
            read("/timers/t")?,
            job.send("PUT", "/jobs/a/signals/go", "1")?,
        ];
        replies.borrow_mut().push(own);
        for (method, path) in [("PUT", "/maps/m/a"), ("POST", "/logs/l")] {
            job.send(method, path, "new")?;
        }
        job.sleep("pause")?;
        job.step(&read("/maps/m/a")?.1)
    };
    world.run(program).unwrap();
    world.has("0", &["new"]);
    let replies = replies.take();
    assert_eq!(replies.first().map(|first| first[4].0), Some(204));
    assert_eq!(replies.first(), replies.last());
}

#[test]
fn w23_a_job_that_polls_or_has_no_steps_reads_the_present_value() {
    let world = World::new("state-reads-present");
    world.start("busy");
    let poll = |job: &Job| {
        for round in 0.. {
            if job.get()? == "ready" {
                return job.step(&format!("after-{round}"));
            }
            job.sleep(&format!("poll-{round}"))?;
            if round == 1 {
                job.step_beside("other", "ready")?;
            }
        }
        Ok(())
    };
    world.run(poll).unwrap();
    world.has("ready", &["other", "after-2"]);

    world.start("0");
    let render = |job: &Job| {
        for page in job.number()?..4 {
            job.set(page + 1)?;
            job.send("POST", "/commit", "")?;
            if page == 1 {
                return Err(Stop::Fails("down".to_owned()));
            }
        }
        Ok(())
    };
    world.run(render).unwrap_err();
    world.run(render).unwrap();
    world.has("4", &[]);
}

#[test]
fn w26_a_new_version_repeats_and_loses_no_change_of_the_old_path() {
    let world = World::new("state-reads-version");
    world.start("0");
    let program = |job: &Job, version: &str, entry: &str, step| {
        job.send("PUT", "/version", version)?;
        job.send("PUT", &format!("/maps/m/{entry}"), "")?;
        job.step(step)?;
        let mut entries = 0;
        for row in ["/maps/m/a", "/maps/m/b"] {
            entries += u8::from(job.send("GET", row, "")?.0 == 200);
        }
        match version {
            "1" => Err(Stop::Fails("down".to_owned())),
            _ => job.set(entries),
        }
    };
    world.run(|job| program(job, "1", "a", "old")).unwrap_err();
    let error = world.run(|job| program(job, "1", "a", "new")).unwrap_err();
    assert!(error.contains("raise the job's version"), "{error}");
    let error = world.run(|job| program(job, "2", "b", "new")).unwrap_err();
    assert!(error.contains("may have been made before"), "{error}");
    // The doubt outlasts an inserted step, and the attempt.
    let inserted = |job: &Job, entry: &str| {
        job.send("PUT", "/version", "2")?;
        job.step("first")?;
        program(job, "2", entry, "new")
    };
    world.run(|job| inserted(job, "b")).unwrap_err();
    world.run(|job| inserted(job, "a")).unwrap();
    world.has("1", &["old", "first", "new"]);
}

#[test]
fn w26_a_new_step_before_a_recorded_read_stops_its_job() {
    let world = World::new("state-reads-inserted");
    world.start("100");
    let payout = |job: &Job, version: &str, checks| {
        job.send("PUT", "/version", version)?;
        if checks {
            job.step("check")?;
        }
        let amount = job.number()?;
        job.set(0)?;
        job.step_beside("approve", "50")?;
        match version {
            "1" => Err(Stop::Fails("down".to_owned())),
            _ => job.step(&format!("pay-{amount}")),
        }
    };
    world.run(|job| payout(job, "1", false)).unwrap_err();
    let error = world.run(|job| payout(job, "2", true)).unwrap_err();
    assert!(error.contains("job.version"), "{error}");
    world.run(|job| payout(job, "2", false)).unwrap();
    world.has("50", &["approve", "pay-100"]);
}
