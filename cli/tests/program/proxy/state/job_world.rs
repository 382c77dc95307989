//! Runs a closure as a job that speaks the state protocol.

use std::cell::RefCell;

use super::collections::request;
use super::puppet::{Handler, Puppet, send_to};
use crate::common::Scratch;

/// Why an attempt has not reached the end of its program.
pub(super) enum Stop {
    Waits,
    Fails(String),
}

pub(super) type Outcome<T = ()> = Result<T, Stop>;

/// One attempt of a program that speaks the state protocol.
pub(super) struct Job<'a> {
    pub(super) handler: Handler,
    pub(super) world: &'a World,
}

impl Job<'_> {
    pub(super) fn send(&self, method: &str, path: &str, body: &str) -> Outcome<(u16, String)> {
        let reply = self.handler.begin(method, path, body.as_bytes()).read();
        match reply.status() {
            202 => Err(Stop::Waits),
            409 => Err(Stop::Fails(reply.text())),
            status => Ok((status, reply.text())),
        }
    }

    pub(super) fn get(&self) -> Outcome<String> {
        Ok(self.send("GET", "", "")?.1)
    }

    pub(super) fn number(&self) -> Outcome<u64> {
        Ok(self.get()?.parse().unwrap())
    }

    pub(super) fn set(&self, value: impl ToString) -> Outcome {
        self.send("PUT", "", &value.to_string()).map(drop)
    }

    /// A step whose action notes its name.
    pub(super) fn step(&self, name: &str) -> Outcome {
        self.step_with(name, || Ok(()))
    }

    pub(super) fn step_with(&self, name: &str, action: impl FnOnce() -> Outcome) -> Outcome {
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

    pub(super) fn sleep(&self, name: &str) -> Outcome {
        let path = format!("/sleeps/{name}?after=0.3&seen=0");
        self.send("POST", &path, "").map(drop)
    }

    /// A step during which a request changes the value.
    pub(super) fn step_beside(&self, name: &str, value: &str) -> Outcome {
        self.step_with(name, || {
            self.world.proxy.store("k", value);
            Ok(())
        })
    }
}

pub(super) struct World {
    pub(super) proxy: Puppet,
    pub(super) actions: RefCell<Vec<String>>,
    _scratch: Scratch,
}

impl World {
    pub(super) fn new(name: &str) -> Self {
        let scratch = Scratch::new(name);
        Self {
            proxy: Puppet::alone(&scratch, "--state log --job /job"),
            actions: RefCell::default(),
            _scratch: scratch,
        }
    }

    pub(super) fn start(&self, value: &str) {
        self.actions.take();
        let start = [&format!("PUT  {value}"), "PUT /jobs/a?backoff=0.01"];
        request(&self.proxy, "k", &start, 200);
    }

    /// Runs attempts until one fails or ends the job.
    pub(super) fn run(&self, program: impl Fn(&Job) -> Outcome) -> Result<(), String> {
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
    pub(super) fn has(&self, value: &str, actions: &[&str]) {
        assert_eq!(self.proxy.value("k").text(), value);
        assert_eq!(*self.actions.borrow(), actions);
    }
}
