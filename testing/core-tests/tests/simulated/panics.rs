//! A panic fails the run, wherever it happens and whatever catches it.

use std::time::Duration;

use bytes::Bytes;
use funk::{Request, Service, ServiceError, ServiceRequest};
use funk_sim::{Clock, SimCluster, Simulation, SimulationConfig};

use crate::common::name;

const SECOND: Duration = Duration::from_secs(1);

/// Panics with the request's body.
struct Panicking;

impl Service for Panicking {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        panic!("{}", String::from_utf8_lossy(&request.body))
    }
}

fn cluster() -> SimCluster {
    let mut sim = SimCluster::new(&SimulationConfig::new(7), |builder, _| {
        builder
            .bootstrap_expect(1)
            .storage(funk::Storage::dir("data"))
            .shards(1)
            .service(Panicking)
    });
    sim.start_many(1);
    assert!(sim.run_until_operational(SECOND * 10).unwrap());
    sim
}

fn call(sim: &mut SimCluster, body: &'static str) -> funk_sim::Result<Option<bool>> {
    sim.ask(&name("n1"), SECOND, |node| async move {
        node.call(Request::key("a", body)).await.is_ok()
    })
}

#[test]
fn a_failed_assertion_of_a_client_fails_the_run() {
    let mut sim = cluster();
    sim.client(&name("ann"), |_, node| async move {
        node.environment.sleep(SECOND).await;
        assert_eq!(node.run, 3, "a wrong sum");
    });
    let due = sim.elapsed() + SECOND;
    let failure = sim.run_for(SECOND * 2).unwrap_err();
    assert_eq!(failure.seed, 7);
    assert!((due..due + SECOND / 100).contains(&failure.at), "{failure}");
    for part in ["a task of ann panicked", "a wrong sum", file!()] {
        assert!(failure.reason.contains(part), "{failure}");
    }
}

#[test]
fn a_panic_that_the_library_catches_fails_the_run_also_after_a_restart() {
    let mut sim = cluster();
    sim.restart(&name("n1"), funk_sim::Disk::Kept);
    assert!(sim.run_until_operational(SECOND * 10).unwrap());
    let reason = call(&mut sim, "a bug").unwrap_err().reason;
    assert!(
        reason.starts_with("a task of n1 panicked: a bug"),
        "{reason}"
    );
}

#[test]
fn a_panic_fails_a_simulation_without_a_cluster() {
    for way in ["panic", "without the hook", "in a task of tokio"] {
        let mut simulation = Simulation::new(&SimulationConfig::new(3));
        simulation.add(&name("a"), Clock::default(), |_| std::future::pending());
        simulation.add(&name("b"), Clock::default(), move |_| async move {
            match way {
                "panic" => panic!("{way}"),
                "without the hook" => std::panic::resume_unwind(Box::new(way)),
                #[allow(clippy::disallowed_methods, reason = "users' code may do it")]
                _ => drop(tokio::spawn(async move { panic!("{way}") })),
            }
            std::future::pending().await
        });
        let error = simulation.run_for(SECOND).unwrap_err().to_string();
        assert!(error.starts_with("seed 3, at "), "{error}");
        assert!(error.contains(&format!("of b panicked: {way}")), "{error}");
    }
}

#[test]
fn only_the_allowed_panics_pass() {
    let mut sim = cluster();
    sim.allow_panics("expected");
    assert_eq!(call(&mut sim, "as expected").unwrap(), Some(false));
    assert!(call(&mut sim, "a bug").is_err());
}

#[test]
fn a_panic_fails_only_its_own_simulation() {
    let (mut healthy, mut broken) = (cluster(), cluster());
    assert!(call(&mut broken, "a bug").is_err());
    assert!(std::panic::catch_unwind(|| panic!("in the test itself")).is_err());
    healthy.run_for(SECOND).unwrap();
}
