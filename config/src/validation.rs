//! Validates the settings and converts them to the library's types, reporting all errors at once.

use std::time::Duration;

use funk::defaults::{DEFAULT_PREPARE_TIMEOUT, DEFAULT_ROLLOUT_TIMEOUT, DEFAULT_SHARDS};
use funk::ids::ClusterName;
use funk::limits::{MAX_CAPACITY, MAX_SEEDS, MAX_SHARDS, MAX_TAG_VALUE_BYTES};
use funk::timing::{MAX_FAILOVER, MIN_FAILOVER};
use funk::{Balance, NodeId, Timing};

use crate::error::SetupError;
use crate::host_port::{HostPort, host_port};
use crate::layers::{Loaded, Origin};

/// The cluster's name, if none is given.
const CLUSTER: &str = "funk";
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_SECONDS: f64 = 86_400.0;

/// Validated settings.
#[derive(Clone, Debug)]
pub(crate) struct Validated {
    pub(crate) name: Option<NodeId>,
    pub(crate) cluster: ClusterName,
    pub(crate) listen: Option<HostPort>,
    pub(crate) advertise: Option<HostPort>,
    pub(crate) join: Vec<HostPort>,
    pub(crate) discover: bool,
    pub(crate) bootstrap_expect: u16,
    pub(crate) shards: u32,
    pub(crate) capacity: u32,
    pub(crate) max_moves: Option<u32>,
    pub(crate) app_version: Option<String>,
    pub(crate) rollout_timeout: Duration,
    pub(crate) prepare_timeout: Duration,
    pub(crate) balance: Balance,
    pub(crate) timing: Timing,
    pub(crate) tags: Vec<(String, String)>,
    pub(crate) shutdown_timeout: Duration,
}

/// Collects validation errors.
struct Errors<'a> {
    loaded: &'a Loaded,
    found: Vec<String>,
}

impl Errors<'_> {
    fn add(&mut self, name: &str, value: &str, what: impl std::fmt::Display) {
        let from = match self.loaded.origin(name) {
            Origin::Given | Origin::Default => String::new(),
            origin => format!(" ({origin})"),
        };
        self.found.push(format!("--{name} '{value}'{from}: {what}"));
    }

    /// The value, if there is one and it can be read.
    fn read<T, E: std::fmt::Display>(
        &mut self,
        name: &str,
        value: Option<&String>,
        read: impl Fn(&str) -> Result<T, E>,
    ) -> Option<T> {
        let value = value?;
        let read = read(value);
        read.map_err(|error| self.add(name, value, error)).ok()
    }

    fn range(&mut self, name: &str, value: Option<u32>, most: u32) -> Option<u32> {
        if let Some(value) = value.filter(|value| !(1..=most).contains(value)) {
            self.add(name, &value.to_string(), format!("must be 1 to {most}"));
        }
        value
    }

    fn seconds(&mut self, name: &str, value: Option<f64>, default: Duration) -> Duration {
        match value {
            None => default,
            Some(seconds) if (0.0..=MAX_SECONDS).contains(&seconds) => {
                Duration::from_secs_f64(seconds)
            }
            Some(seconds) => {
                let allowed = format!("expected seconds from 0 to {MAX_SECONDS}, for example 2.5");
                self.add(name, &seconds.to_string(), allowed);
                default
            }
        }
    }
}

impl Loaded {
    /// Checks all settings, each alone and together, and the certificate, if one is named.
    ///
    /// # Errors
    ///
    /// Everything that is wrong with them, a line each.
    pub fn verify(&self) -> Result<(), SetupError> {
        crate::node::check(&self.config, &self.check()?)
    }

    /// Notes that the node has a replicated state or entities, so that [`verify`](Self::verify) applies the rules for those.
    #[doc(hidden)]
    pub fn with_state(mut self) -> Self {
        self.has_state = true;
        self
    }

    /// Keeps the defaults of a node without state. For `funk node`, whose counters are only a demonstration.
    #[doc(hidden)]
    pub fn with_disposable_state(mut self) -> Result<Self, SetupError> {
        self.config.discover = Some(self.check()?.discover);
        self.config.in_memory |= self.config.data_dir.is_none();
        Ok(self)
    }

    /// The values of settings that were not given.
    pub(crate) fn defaults(&self) -> Vec<(&'static str, String)> {
        let mut defaults = vec![
            ("cluster", CLUSTER.to_owned()),
            ("shards", DEFAULT_SHARDS.to_string()),
            ("capacity", "1".to_owned()),
            ("timing", "auto".to_owned()),
            ("balance", "weights".to_owned()),
            (
                "rollout-timeout",
                DEFAULT_ROLLOUT_TIMEOUT.as_secs().to_string(),
            ),
            (
                "prepare-timeout",
                DEFAULT_PREPARE_TIMEOUT.as_secs().to_string(),
            ),
            ("shutdown-timeout", SHUTDOWN_TIMEOUT.as_secs().to_string()),
        ];
        if let Ok(checked) = self.check() {
            defaults.push(("bootstrap-expect", checked.bootstrap_expect.to_string()));
            defaults.push(("discover", checked.discover.to_string()));
        }
        let flags = ["non-voting", "non-member", "admit-by-hand", "in-memory"];
        defaults.extend(flags.map(|flag| (flag, false.to_string())));
        defaults
    }

    pub(crate) fn check(&self) -> Result<Validated, SetupError> {
        let config = &self.config;
        let mut errors = Errors {
            loaded: self,
            found: Vec::new(),
        };
        let joins = config.join.iter();
        let join: Vec<HostPort> = joins
            .filter_map(|text| errors.read("join", Some(text), host_port))
            .collect();
        if join.len() > MAX_SEEDS {
            let count = join.len().to_string();
            errors.add(
                "join",
                &count,
                format!("at most {MAX_SEEDS} addresses are allowed, and a few are enough"),
            );
        }
        let is_alone = config.join.is_empty();
        let has_no_address = is_alone && config.listen.is_none();
        let discover = config.discover.unwrap_or(has_no_address && !self.has_state);
        // Each machine with these settings would form a cluster of its own.
        if self.has_state && has_no_address && config.discover.is_none() && config.tls.is_some() {
            let what = "a node with state looks for others only on request: add --join with their addresses, --discover to find \
                        them by mDNS, or --discover=false to run alone";
            errors.found.push(what.to_owned());
        }
        if config.in_memory && config.data_dir.is_some() {
            let dir = self.origin("data-dir");
            errors.add(
                "in-memory",
                "true",
                format!("--data-dir is set too ({dir}); leave one of them out"),
            );
        }
        let expect = config.bootstrap_expect.unwrap_or(u16::from(is_alone));
        if expect > 1 && is_alone && !discover {
            errors.found.push(format!(
                "--bootstrap-expect {expect} needs --join with the addresses of the nodes that form the cluster together, or --discover"
            ));
        }
        let preset = errors.read("timing", config.timing.as_ref(), timing);
        let preset = preset.unwrap_or_else(Timing::auto);
        let seconds = config.failover.map(|seconds| seconds.to_string());
        let with_failover = |seconds: &str| failover(&preset, seconds);
        let timing = errors.read("failover", seconds.as_ref(), with_failover);
        let mut checked = Validated {
            name: errors.read("name", config.name.as_ref(), NodeId::new),
            cluster: errors
                .read("cluster", config.cluster.as_ref(), ClusterName::new)
                .unwrap_or_else(|| ClusterName::new(CLUSTER).expect("a valid name")),
            listen: errors.read("listen", config.listen.as_ref(), host_port),
            advertise: errors.read("advertise", config.advertise.as_ref(), host_port),
            join,
            discover,
            bootstrap_expect: expect,
            shards: errors
                .range("shards", config.shards, MAX_SHARDS)
                .unwrap_or(DEFAULT_SHARDS),
            capacity: errors
                .range("capacity", config.capacity, MAX_CAPACITY)
                .unwrap_or(1),
            max_moves: errors.range("max-moves", config.max_moves, u32::MAX),
            balance: errors
                .read("balance", config.balance.as_ref(), balance)
                .unwrap_or_default(),
            timing: timing.unwrap_or(preset),
            tags: config
                .tag
                .iter()
                .filter_map(|text| errors.read("tag", Some(text), tag))
                .collect(),
            shutdown_timeout: errors.seconds(
                "shutdown-timeout",
                config.shutdown_timeout,
                SHUTDOWN_TIMEOUT,
            ),
            app_version: errors.read("app-version", config.app_version.as_ref(), app_version),
            rollout_timeout: errors.seconds(
                "rollout-timeout",
                config.rollout_timeout,
                DEFAULT_ROLLOUT_TIMEOUT,
            ),
            prepare_timeout: errors.seconds(
                "prepare-timeout",
                config.prepare_timeout,
                DEFAULT_PREPARE_TIMEOUT,
            ),
        };
        if config.prepare_timeout.is_none() {
            checked.prepare_timeout = checked.prepare_timeout.min(checked.shutdown_timeout / 2);
        }
        if let Some(seconds) = config.prepare_timeout
            && checked.prepare_timeout * 4 >= checked.shutdown_timeout * 3
        {
            let least = seconds * 4.0 / 3.0;
            let what = format!(
                "a leaving node would give up its shards before that; set --shutdown-timeout above {least:.1}"
            );
            errors.add("prepare-timeout", &seconds.to_string(), what);
        }
        if config.non_member && (config.non_voting || config.data_dir.is_some()) {
            let what = "a non-member has no log and no vote: leave out --non-voting and --data-dir";
            errors.found.push(format!("--non-member: {what}"));
        }
        if self.has_state && !config.non_member && config.data_dir.is_none() && !config.in_memory {
            let what = "this node has state, and no place for it: add --data-dir DIR (FUNK_DATA_DIR), or --in-memory \
                        (FUNK_IN_MEMORY=true) to lose its log when it stops";
            errors.found.push(what.to_owned());
        }
        match errors.found.is_empty() {
            true => Ok(checked),
            false => Err(SetupError::setting(errors.found.join("\n"))),
        }
    }
}

fn app_version(text: &str) -> Result<String, String> {
    match text.len() {
        ..=MAX_TAG_VALUE_BYTES => Ok(text.to_owned()),
        _ => Err(format!("at most {MAX_TAG_VALUE_BYTES} bytes are allowed")),
    }
}

fn balance(text: &str) -> Result<Balance, &'static str> {
    match text {
        "weights" => Ok(Balance::Weights),
        "measured" => Ok(Balance::Measured),
        _ => Err("expected weights or measured"),
    }
}

fn timing(text: &str) -> Result<Timing, &'static str> {
    match text {
        "auto" => Ok(Timing::auto()),
        "fast" => Ok(Timing::fast()),
        "lan" => Ok(Timing::lan()),
        "wan" => Ok(Timing::wan()),
        _ => Err("expected one of auto, fast, lan, wan"),
    }
}

fn failover(preset: &Timing, seconds: &str) -> Result<Timing, String> {
    let duration = seconds.parse().ok();
    let duration = duration.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let timing = duration.and_then(|duration| preset.clone().with_failover(duration).ok());
    let (least, most) = (MIN_FAILOVER.as_secs_f64(), MAX_FAILOVER.as_secs_f64());
    timing.ok_or_else(|| format!("expected seconds from {least} to {most}, for example 3"))
}

/// Name and value of a tag.
fn tag(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("expected a name and a value, for example zone=east"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    fn check(config: Config) -> Result<Validated, String> {
        let loaded = config.load().map_err(|error| error.message)?;
        loaded.check().map_err(|error| error.message)
    }

    #[test]
    fn a_tag_has_a_name_and_any_value() {
        let named = |value: &str| Ok(("zone".to_owned(), value.to_owned()));
        assert_eq!(tag("zone=a=b"), named("a=b"));
        assert_eq!(tag("zone="), named(""));
        assert!(tag("zone").is_err() && tag("=east").is_err());
    }

    #[test]
    fn all_that_is_wrong_is_said_at_once() {
        let error = check(Config {
            name: Some("N1".to_owned()),
            shards: Some(0),
            join: vec!["n1".to_owned()],
            shutdown_timeout: Some(-1.0),
            timing: Some("slow".to_owned()),
            ..Config::default()
        });
        let error = error.unwrap_err();
        assert_eq!(error.lines().count(), 5, "{error}");
        assert!(
            error.contains("--shards '0': must be 1 to 1048576"),
            "{error}"
        );
    }

    #[test]
    fn a_preparation_must_fit_into_the_shutdown() {
        let with = |shutdown| Config {
            prepare_timeout: Some(30.0),
            shutdown_timeout: shutdown,
            ..Config::default()
        };
        let unset = Config {
            prepare_timeout: None,
            ..with(Some(5.0))
        };
        assert_eq!(check(unset).unwrap().prepare_timeout.as_millis(), 2_500);
        let error = check(with(None)).unwrap_err();
        assert!(error.contains("--shutdown-timeout above 40.0"), "{error}");
        assert_eq!(
            check(with(Some(41.0))).unwrap().prepare_timeout.as_secs(),
            30
        );
    }

    #[test]
    fn failover_sets_the_lease_within_its_bounds() {
        let lease = |seconds| {
            let config = Config {
                failover: Some(seconds),
                ..Config::default()
            };
            check(config).map(|checked| checked.timing.lease.as_millis())
        };
        assert_eq!([lease(0.2), lease(2.5)], [Ok(200), Ok(2_500)]);
        for wrong in [-1.0, 0.0, 0.19, 61.0, 1e300] {
            let error = lease(wrong).unwrap_err();
            assert!(error.contains("seconds from 0.2 to 60"), "{error}");
        }
        for wrong in [f64::NAN, f64::INFINITY] {
            let error = lease(wrong).unwrap_err();
            assert!(error.contains("expected a number of seconds"), "{error}");
        }
    }

    #[test]
    fn a_node_with_state_needs_a_place_for_it_and_discovers_only_on_request() {
        let check = |config: Config| {
            config
                .load()
                .unwrap()
                .with_state()
                .check()
                .map_err(|error| error.message)
        };
        let error = check(Config::default()).unwrap_err();
        assert!(
            error.contains("--data-dir") && error.contains("--in-memory"),
            "{error}"
        );
        let placed = Config {
            in_memory: true,
            ..Config::default()
        };
        assert!(!check(placed.clone()).unwrap().discover);
        assert!(
            check(Config {
                discover: Some(true),
                ..placed.clone()
            })
            .unwrap()
            .discover
        );
        assert!(
            check(Config {
                data_dir: Some("data".into()),
                ..placed.clone()
            })
            .is_err()
        );
        assert!(
            check(Config {
                non_member: true,
                ..Config::default()
            })
            .is_ok()
        );

        let networked = Config {
            tls: Some("certificates".into()),
            ..placed
        };
        assert!(check(networked.clone()).unwrap_err().contains("--discover"));
        assert!(
            !check(Config {
                discover: Some(false),
                ..networked
            })
            .unwrap()
            .discover
        );
    }

    #[test]
    fn only_a_node_that_was_told_nothing_looks_for_others() {
        let nothing = check(Config::default()).unwrap();
        assert!(nothing.discover && nothing.bootstrap_expect == 1);
        let listen = Some("127.0.0.1:0".to_owned());
        let alone = check(Config {
            listen: listen.clone(),
            ..Config::default()
        })
        .unwrap();
        assert!(!alone.discover && alone.bootstrap_expect == 1);
        let told = Config {
            listen,
            discover: Some(true),
            bootstrap_expect: Some(3),
            ..Config::default()
        };
        assert!(check(told).unwrap().discover);
        let joins = Config {
            join: vec!["n1:7401".to_owned()],
            ..Config::default()
        };
        assert_eq!(check(joins).unwrap().bootstrap_expect, 0);
    }
}
