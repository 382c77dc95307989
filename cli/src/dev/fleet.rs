//! All nodes: starts and supervises them, and applies the actions of the console and of `--chaos`.

use std::time::{Duration, Instant};

use futures_util::future::{join_all, select_all, try_join_all};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::node::{Launch, Node, State};
use super::program::HINT_AFTER;
use super::report::Report;
use crate::output::errln;

const STATUS_INTERVAL: Duration = Duration::from_millis(50);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Between a crash and the restart.
const CRASH_BACKOFF: Duration = Duration::from_secs(1);
/// How long a proxy may take to leave in a restart. Its own --shutdown-timeout normally ends it earlier.
const RESTART_GRACE: Duration = Duration::from_secs(60);
/// The same when `funk dev` exits. Acknowledged changes are durable anyway.
const EXIT_GRACE: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    Kill,
    Pause,
    Resume,
    Restart,
}

impl Action {
    /// Those that change something in this state.
    pub(super) fn offered(state: State) -> &'static [Self] {
        match state {
            State::Starting | State::Running => &[Self::Kill, Self::Pause, Self::Restart],
            State::Paused => &[Self::Kill, Self::Resume, Self::Restart],
            State::Killed | State::Crashed => &[Self::Restart],
            State::Stopping => &[],
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ActionError {
    #[error("{0} is not running: restart it first")]
    Down(String),
    #[error("{0}")]
    Failed(String),
}

pub(super) struct Fleet {
    pub(super) nodes: Vec<Node>,
    pub(super) launch: Launch,
    pub(super) report: Report,
    /// The address for clients.
    pub(super) url: String,
    /// Notified when a client connects or asks for the status.
    pub(super) used: Notify,
}

impl Fleet {
    /// Returns once every node serves its share.
    pub(super) async fn start(&self) -> Result<(), String> {
        let start = async |node: &Node| {
            let _turn = node.turn.lock().await;
            self.start_node(node).await
        };
        try_join_all(self.nodes.iter().map(start)).await?;
        self.recovered().await
    }

    async fn start_node(&self, node: &Node) -> Result<(), String> {
        let join: Vec<_> = self
            .nodes
            .iter()
            .map(|node| node.listen.to_string())
            .collect();
        node.start(&self.launch, &join.join(",")).await
    }

    fn is_majority(&self, counts: impl Fn(State) -> bool) -> bool {
        self.nodes
            .iter()
            .filter(|node| counts(node.state()))
            .count()
            > self.nodes.len() / 2
    }

    pub(super) fn is_complete(&self) -> bool {
        self.nodes.iter().all(|node| node.state().is_up())
    }

    /// Without a majority a proxy cannot leave, and would only wait for its timeout.
    fn grace(&self, grace: Duration) -> Duration {
        match self.is_majority(|state| matches!(state, State::Running | State::Stopping)) {
            true => grace,
            false => Duration::ZERO,
        }
    }

    /// Not cancel safe, except before [`stop`](Self::stop).
    pub(super) async fn act(&self, node: &Node, action: Action) -> Result<(), ActionError> {
        let _turn = node.turn.lock().await;
        let state = node.state();
        let is_down = !state.is_up() && state != State::Paused;
        match action {
            Action::Pause | Action::Resume if is_down => {
                return Err(ActionError::Down(node.name.clone()));
            }
            _ if !Action::offered(state).contains(&action) => {}
            Action::Kill => {
                self.report.fault(&node.name, "kill");
                node.kill(State::Killed).await;
            }
            Action::Pause => {
                self.report.fault(&node.name, "pause");
                node.signal(Signal::STOP, State::Paused);
            }
            Action::Resume => {
                self.report.change(&node.name, "resume");
                node.signal(Signal::CONT, State::Starting);
            }
            Action::Restart => {
                if is_down {
                    self.report.change(&node.name, "start");
                } else {
                    self.report.fault(&node.name, "restart");
                    node.stop(self.grace(RESTART_GRACE)).await;
                }
                self.start_node(node).await.map_err(ActionError::Failed)?;
            }
        }
        Ok(())
    }

    /// Waits for as much as the nodes that are up can achieve: all of them settle, a majority serves, and fewer do nothing.
    pub(super) async fn recovered(&self) -> Result<(), String> {
        let (mut begun, mut has_hinted) = (Instant::now(), false);
        while self.is_majority(State::is_up) {
            let mut obstacle = None;
            for node in &self.nodes {
                let verdict = match node.status().await {
                    _ if !node.state().is_up() => Ok(()),
                    None => Err("its proxy does not respond".to_owned()),
                    Some(status) => {
                        // A node that has failed repeatedly is held back on purpose (rule M11).
                        if status.members.iter().any(|member| member.waits_ms > 0) {
                            begun = Instant::now();
                        }
                        status.ready().and_then(|()| match node.state() {
                            State::Starting => Err("it is starting".to_owned()),
                            _ if self.is_complete() => status.settled(),
                            _ => Ok(()),
                        })
                    }
                };
                if let Err(why) = verdict {
                    obstacle = Some(format!("{}: {why}", node.name));
                    break;
                }
            }
            let Some(obstacle) = obstacle else { break };
            if begun.elapsed() > SETTLE_TIMEOUT.max(self.launch.program.start_timeout) {
                return Err(format!(
                    "timed out waiting for {obstacle}. Set FUNK_LOG=info to see the proxies' logs"
                ));
            } else if begun.elapsed() > HINT_AFTER && !has_hinted {
                errln!("funk dev: waiting for {obstacle}");
                has_hinted = true;
            }
            sleep(STATUS_INTERVAL).await;
        }
        Ok(())
    }

    /// Marks nodes as running once they are ready, and restarts those that crash. Returns why the cluster cannot go on.
    pub(super) async fn supervise(&self) -> String {
        select_all(
            self.nodes
                .iter()
                .map(|node| Box::pin(self.supervise_node(node))),
        )
        .await
        .0
    }

    async fn supervise_node(&self, node: &Node) -> String {
        loop {
            sleep(STATUS_INTERVAL).await;
            let _turn = node.turn.lock().await;
            if node.state().is_up()
                && let Some(exit) = node.exit()
            {
                node.kill(State::Crashed).await;
                if !self.report.is_ready() {
                    return format!("{exit} during the start; see its output above");
                }
                self.report.change(&node.name, "crash");
                errln!("funk dev: {exit}; see its output above. Restarting it");
                sleep(CRASH_BACKOFF).await;
                self.report.change(&node.name, "start");
                match self.start_node(node).await {
                    Ok(()) => {}
                    Err(why) if !self.is_majority(|state| state != State::Crashed) => return why,
                    Err(why) => {
                        errln!("funk dev: {why}. Then restart {} in the console", node.name)
                    }
                }
            } else if node.state() == State::Starting
                && node
                    .status()
                    .await
                    .is_some_and(|status| status.ready().is_ok())
            {
                node.state.send_replace(State::Running);
            }
        }
    }

    pub(super) async fn stop(&self) {
        let grace = self.grace(EXIT_GRACE);
        self.nodes.iter().for_each(Node::close);
        join_all(self.nodes.iter().map(|node| node.stop(grace))).await;
    }

    pub(super) async fn kill(&self) {
        self.nodes.iter().for_each(Node::close);
        join_all(self.nodes.iter().map(|node| node.kill(State::Killed))).await;
    }
}
