//! A job's own reads are replayed (rules W23, W25 and W26).

use std::cell::RefCell;

use super::collections::request;
use super::puppet::{Handler, Puppet, send_to};
use crate::common::Scratch;

/// Why an attempt has not reached the end of its program.
enum Stop {
    Waits,
    Fails(String),
}

type Outcome<T = ()> = Result<T, Stop>;

/// One attempt of a program that speaks the state protocol.
struct Job<'a> {
    handler: Handler,
    world: &'a World,
}

impl Job<'_> {
    fn send(&self, method: &str, path: &str, body: &str) -> Outcome<(u16, String)> {
        let reply = self.handler.begin(method, path, body.as_bytes()).read();
        match reply.status() {
            202 => Err(Stop::Waits),
            409 => Err(Stop::Fails(reply.text())),
            status => Ok((status, reply.text())),
        }
    }

    fn get(&self) -> Outcome<String> {
        Ok(self.send("GET", "", "")?.1)
    }

    fn number(&self) -> Outcome<u64> {
        Ok(self.get()?.parse().unwrap())
    }

    fn set(&self, value: impl ToString) -> Outcome {
        self.send("PUT", "", &value.to_string()).map(drop)
    }

    /// A step whose action notes its name.
    fn step(&self, name: &str) -> Outcome {
        self.step_with(name, || Ok(()))
    }

    fn step_with(&self, name: &str, action: impl FnOnce() -> Outcome) -> Outcome {
        let path = format!("/steps/{name}");
        let begin = format!("{path}?errors=true&tries=true&seen=0");
        let (status, id) = self.send("POST", &begin, "")?;
        if status == 201 {
            self.world.actions.borrow_mut().push(name.to_owned());
            action()?;
            let (url, header) = (
                self.handler.url(&path),
                format!("funk-step: {}\r\n", &id[..32]),
            );
            send_to("PUT", &url, &header, b"done").read().is(204, "");
        }
        Ok(())
    }

    fn sleep(&self, name: &str) -> Outcome {
        let path = format!("/sleeps/{name}?after=0.3&seen=0");
        self.send("POST", &path, "").map(drop)
    }

    /// A step during which a request changes the value.
    fn step_beside(&self, name: &str, value: &str) -> Outcome {
        self.step_with(name, || {
            self.world.proxy.store("k", value);
            Ok(())
        })
    }
}

struct World {
    proxy: Puppet,
    actions: RefCell<Vec<String>>,
    _scratch: Scratch,
}

impl World {
    fn new(name: &str) -> Self {
        let scratch = Scratch::new(name);
        Self {
            proxy: Puppet::alone(&scratch, "--state log --job /job"),
            actions: RefCell::default(),
            _scratch: scratch,
        }
    }

    fn start(&self, value: &str) {
        self.actions.take();
        let start = [&format!("PUT  {value}"), "PUT /jobs/a?backoff=0.01"];
        request(&self.proxy, "k", &start, 200);
    }

    /// Runs attempts until one fails or ends the job.
    fn run(&self, program: impl Fn(&Job) -> Outcome) -> Result<(), String> {
        loop {
            let (handler, world) = (self.proxy.next("POST /job"), self);
            let mut job = Job { handler, world };
            let outcome = program(&job).and_then(|()| {
                job.send("DELETE", "/jobs/a", "")?;
                job.send("POST", "/commit", "").map(drop)
            });
            match outcome {
                Ok(()) => return Ok(()),
                Err(Stop::Waits) => job.handler.respond(200, ""),
                Err(Stop::Fails(error)) => {
                    job.handler.respond(500, "");
                    return Err(error);
                }
            }
        }
    }

    #[track_caller]
    fn has(&self, value: &str, actions: &[&str]) {
        assert_eq!(self.proxy.value("k").text(), value);
        assert_eq!(*self.actions.borrow(), actions);
    }
}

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
fn w25_an_outdated_read_is_made_anew_and_keeps_both_changes() {
    let world = World::new("state-reads-refresh");
    world.start("1");
    let program = |job: &Job| {
        let number = job.number()?;
        job.step_beside("slow", "10")?;
        job.set(number + 1)?;
        job.sleep("pause")?;
        job.set(number + 2)
    };
    let error = world.run(program).unwrap_err();
    assert!(
        error.contains("has changed since the job read it"),
        "{error}"
    );
    world.run(program).unwrap();
    world.has("12", &["slow"]);
}

#[test]
fn w25_a_job_stops_if_a_new_read_would_double_its_change_or_leave_its_path() {
    let world = World::new("state-reads-stop");
    world.start("0");
    let twice = |job: &Job, reads_again| {
        let number = job.number()? + 1;
        job.set(number)?;
        job.step_beside("slow", "11")?;
        job.set(if reads_again { job.number()? } else { number } + 1)
    };
    for _ in 0..3 {
        let error = world.run(|job| twice(job, false)).unwrap_err();
        assert!(error.contains("read it again"), "{error}");
    }
    world.run(|job| twice(job, true)).unwrap();
    world.has("12", &["slow"]);

    world.start("new");
    let guarded = |job: &Job, reads_again| {
        let mut status = job.get()?;
        if status == "new" {
            job.step_beside("charge", "cancelled")?;
            if reads_again {
                status = job.get()?;
            }
            job.set(status + " and paid")?;
        }
        Ok(())
    };
    world.run(|job| guarded(job, false)).unwrap_err();
    let error = world.run(|job| guarded(job, false)).unwrap_err();
    assert!(error.contains("leads to another path"), "{error}");
    world.run(|job| guarded(job, true)).unwrap();
    world.has("cancelled and paid", &["charge"]);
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

#[test]
fn w25_a_job_stops_if_a_new_read_leads_to_a_change_that_its_replay_would_discard() {
    let world = World::new("state-reads-further");
    world.start("100");
    let program = |job: &Job| {
        let amount = job.number()?;
        if amount > 120 {
            job.send("PUT", "/maps/m/large", "")?;
        }
        job.step_beside("charge", "150")?;
        job.set(amount + 1)
    };
    world.run(program).unwrap_err();
    let error = world.run(program).unwrap_err();
    assert!(error.contains("a further change"), "{error}");
}
