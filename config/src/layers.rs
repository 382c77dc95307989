//! Merges settings from flags, environment variables and a file, in that order of precedence.

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use funk_quic::internal::files;
use serde_json::{Map, Value};

use crate::error::SetupError;
use crate::passwords::hide_passwords;
use crate::settings::Config;
use crate::variables::{self, PREFIX, Unknown};

/// Which file to read.
const FILE: &str = "config";
/// Settings that are lists: in a variable their values are separated by commas.
const LISTS: [&str; 2] = ["join", "tag"];
/// Most bytes of settings in a file or from a pipe: far more than all settings take.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Where a value comes from.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Origin {
    /// A flag, or the program itself.
    Given,
    /// A variable.
    Variable(String),
    /// The file.
    File(PathBuf),
    /// It was not given.
    Default,
}

/// The name that users know: `flag`, the variable, the file's path, or `default`.
impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Given => f.write_str("flag"),
            Self::Variable(name) => f.write_str(name),
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Default => f.write_str("default"),
        }
    }
}

/// A setting with its value and where that comes from.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct Setting {
    /// Its name: that of the flag, without dashes before it.
    pub name: String,
    /// Its value, as it would be written on a command line. Empty: it has none, or it is found when the node starts.
    pub value: String,
    /// Where that comes from.
    pub origin: Origin,
}

/// The settings of a node, completed from all sources.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The effective settings.
    pub config: Config,
    origins: BTreeMap<String, Origin>,
    /// The `FUNK_*` variables that resemble no setting.
    unknown_variables: Vec<String>,
    /// Whether the node is known to have a replicated state or entities.
    pub(crate) has_state: bool,
}

/// The unparsed values of a program's own settings, by name.
type Unparsed = BTreeMap<String, (Value, Origin)>;

impl Config {
    /// Fills in the settings that are not set here: from environment variables, then from the file.
    ///
    /// # Errors
    ///
    /// Lists every unknown or malformed setting, with its value and source.
    pub fn load(self) -> Result<Loaded, SetupError> {
        self.load_with(|name| std::env::var(name).ok())
    }

    /// The same as [`load`](Self::load), for a program with settings of its own in the same variables and file. Also returns
    /// the value of each of `names` from the first of these sources that has one.
    #[doc(hidden)]
    pub fn load_beside(self, names: &[&str]) -> (Result<Loaded, SetupError>, Unparsed) {
        let mut found = Unparsed::new();
        let loaded = self.merge(|name| std::env::var(name).ok(), names, &mut found);
        (loaded, found)
    }

    fn load_with(self, variable: impl Fn(&str) -> Option<String>) -> Result<Loaded, SetupError> {
        self.merge(variable, &[], &mut Unparsed::new())
    }

    fn merge(
        self,
        variable: impl Fn(&str) -> Option<String>,
        beside: &[&str],
        found: &mut Unparsed,
    ) -> Result<Loaded, SetupError> {
        let mut errors = Vec::new();
        let mut all = Map::new();
        let mut origins = BTreeMap::new();
        let mut add = |name: &str, value: Value, origin: Origin, errors: &mut Vec<String>| {
            if all.contains_key(name) {
                return;
            }
            match check(name, &value) {
                Ok(()) => {
                    all.insert(name.to_owned(), value);
                    origins.insert(name.to_owned(), origin);
                }
                Err(mut what) => {
                    if !names().any(|known| known == name) {
                        what.extend(beside.iter().map(|name| format!(", `{name}`")));
                    }
                    errors.push(format!("{name} {value} ({origin}): {what}"));
                }
            }
        };
        // JSON has no such numbers: they would count as not given.
        let durations = [
            ("failover", self.failover),
            ("shutdown-timeout", self.shutdown_timeout),
        ];
        for (name, seconds) in durations {
            if let Some(seconds) = seconds.filter(|seconds| !seconds.is_finite()) {
                errors.push(format!(
                    "--{name} '{seconds}': expected a number of seconds"
                ));
            }
        }
        for (name, value) in given(&self) {
            add(&name, value, Origin::Given, &mut errors);
        }
        let from_variable = |name: &str| {
            let from = variables::of_setting(name);
            let text = variable(&from).filter(|text| !text.is_empty())?;
            Some((text, Origin::Variable(from)))
        };
        for name in names() {
            if let Some((text, origin)) = from_variable(&name) {
                add(&name, parse(&name, &text), origin, &mut errors);
            }
        }
        for &name in beside {
            if let Some((text, origin)) = from_variable(name) {
                found.insert(name.to_owned(), (text.into(), origin));
            }
        }
        let file = self.config.clone();
        let file = file.or_else(|| variable(&format!("{PREFIX}CONFIG")).map(PathBuf::from));
        if let Some(path) = file {
            for (name, value) in read(&path)? {
                let name = name.replace('_', "-");
                if beside.contains(&name.as_str()) {
                    found
                        .entry(name)
                        .or_insert((value, Origin::File(path.clone())));
                    continue;
                }
                // Some write numbers as text.
                let value = match &value {
                    Value::String(text) => parse(&name, text),
                    _ => value,
                };
                add(&name, value, Origin::File(path.clone()), &mut errors);
            }
        }
        let config = serde_json::from_value(Value::Object(all));
        let config: Config = config.map_err(SetupError::setting)?;
        let config = Config {
            // Keeps paths as they were given, even if they are not UTF-8.
            data_dir: self.data_dir.or(config.data_dir),
            tls: self.tls.or(config.tls),
            ..config
        };
        let known: Vec<String> = names()
            .chain(beside.iter().map(ToString::to_string))
            .collect();
        let mut unknown_variables = Vec::new();
        for Unknown { name, meant } in variables::unknown(std::env::vars_os(), &known) {
            match meant {
                Some(meant) => errors.push(format!(
                    "the variable {name} is not a setting: rename it to {meant}, or unset it"
                )),
                None => unknown_variables.push(name),
            }
        }
        let loaded = Loaded {
            config,
            origins,
            unknown_variables,
            has_state: false,
        };
        if !errors.is_empty() {
            // The others may be wrong, too.
            errors.extend(loaded.verify().err().map(|error| error.message));
            return Err(SetupError::setting(hide_passwords(&errors.join("\n"))));
        }
        Ok(loaded)
    }
}

impl Loaded {
    /// All settings, sorted by name.
    pub fn settings(&self) -> Vec<Setting> {
        let given: BTreeMap<String, Value> = given(&self.config).collect();
        let defaults = self.defaults();
        let default = |name: &str| {
            let found = defaults.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| value.clone()).unwrap_or_default()
        };
        let setting = |name: String| Setting {
            value: given.get(&name).map_or_else(|| default(&name), text),
            origin: self.origin(&name),
            name,
        };
        names().map(setting).collect()
    }

    /// The `FUNK_*` variables that resemble no setting, and have no effect.
    pub fn unknown_variables(&self) -> &[String] {
        &self.unknown_variables
    }

    pub(crate) fn origin(&self, name: &str) -> Origin {
        self.origins.get(name).cloned().unwrap_or(Origin::Default)
    }
}

/// The names of all settings.
fn names() -> impl Iterator<Item = String> {
    let Ok(Value::Object(all)) = serde_json::to_value(Config::default()) else {
        unreachable!("it has named fields");
    };
    all.into_iter().map(|(name, _)| name)
}

/// The settings that have a value. Paths that are not UTF-8 are converted lossily.
fn given(config: &Config) -> impl Iterator<Item = (String, Value)> + use<> {
    let shown = |path: &Option<PathBuf>| {
        path.as_ref()
            .map(|path| path.to_string_lossy().into_owned().into())
    };
    let config = Config {
        data_dir: shown(&config.data_dir),
        tls: shown(&config.tls),
        config: shown(&config.config),
        ..config.clone()
    };
    let Ok(Value::Object(all)) = serde_json::to_value(config) else {
        unreachable!("it has named fields, and all are text or numbers");
    };
    all.into_iter().filter(|(name, value)| match value {
        Value::Null => false,
        // Only this switch has a default that may be true.
        Value::Bool(false) => name == "discover",
        Value::Array(values) => !values.is_empty(),
        _ => true,
    })
}

/// The value of a variable: a number or a truth value, where the setting is one.
fn parse(name: &str, text: &str) -> Value {
    let text = text.trim();
    if LISTS.contains(&name) {
        return text.split(',').map(|part| part.trim().to_owned()).collect();
    }
    let as_text = Value::from(text);
    if check(name, &as_text).is_ok() {
        return as_text;
    }
    match text {
        "1" | "yes" | "on" if check(name, &Value::Bool(true)).is_ok() => Value::Bool(true),
        "0" | "no" | "off" if check(name, &Value::Bool(false)).is_ok() => Value::Bool(false),
        text => serde_json::from_str(text).unwrap_or(as_text),
    }
}

/// Whether a setting can have this value, by its type.
fn check(name: &str, value: &Value) -> Result<(), String> {
    let one = Map::from_iter([(name.to_owned(), value.clone())]);
    let read = serde_json::from_value::<Config>(Value::Object(one));
    read.map(drop).map_err(|error| error.to_string())
}

fn read(path: &Path) -> Result<Map<String, Value>, SetupError> {
    let wrong = |error: &dyn fmt::Display| {
        // A syntax error quotes its line.
        let error = hide_passwords(&error.to_string());
        SetupError::setting(format!(
            "the settings in {} cannot be read: {error}",
            path.display()
        ))
    };
    let bytes = files::read_limited(path, MAX_FILE_BYTES).map_err(|error| match error.kind() {
        ErrorKind::FileTooLarge => wrong(&format!(
            "{error}; check that --config or {PREFIX}CONFIG names a TOML file of settings"
        )),
        _ => wrong(&error),
    })?;
    let text = funk::internal::text::decode(&bytes).map_err(|error| wrong(&error))?;
    // TOML has no lines that end with a carriage return alone.
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut all: Map<String, Value> = toml::from_str(&text).map_err(|error| wrong(&error))?;
    let nested = all.remove("funk");
    match nested {
        Some(Value::Object(own)) => all = own,
        Some(other) => return Err(wrong(&format!("`funk` is {other}, but must be a table"))),
        None => {}
    }
    // It names no other file.
    all.remove(FILE);
    Ok(all)
}

/// As it would be written on a command line.
fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(values) => values.iter().map(text).collect::<Vec<_>>().join(","),
        value => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn file(name: &str, bytes: &[u8]) -> PathBuf {
        let path = std::env::temp_dir().join(format!("funk-config-{}-{name}", std::process::id()));
        fs::write(&path, bytes).unwrap();
        path
    }

    #[test]
    fn flags_count_before_variables_and_those_before_the_file() {
        let path = file(
            "layers.toml",
            b"name = \"of-file\"\r\ncluster = \"of-file\"\r\nshards = 7\r\njoin = [\"a:1\", \"b:2\"]\r\nnon_voting = true\r\n",
        );
        let config = Config {
            name: Some("of-flag".to_owned()),
            config: Some(path.clone()),
            ..Config::default()
        };
        let variable = |name: &str| match name {
            "FUNK_NAME" | "FUNK_CLUSTER" => Some("of-variable".to_owned()),
            "FUNK_CAPACITY" => Some("3".to_owned()),
            "FUNK_ADMIT_BY_HAND" => Some("1".to_owned()),
            _ => None,
        };
        let loaded = config.load_with(variable).unwrap();
        let config = &loaded.config;
        assert_eq!(config.name.as_deref(), Some("of-flag"));
        assert_eq!(config.cluster.as_deref(), Some("of-variable"));
        assert_eq!((config.shards, config.capacity), (Some(7), Some(3)));
        assert_eq!(config.join, ["a:1", "b:2"]);
        assert!(config.non_voting && config.admit_by_hand && !config.non_member);
        let settings = loaded.settings();
        let of = |name: &str| {
            settings
                .iter()
                .find(|setting| setting.name == name)
                .unwrap()
        };
        assert_eq!(
            of("cluster").origin,
            Origin::Variable("FUNK_CLUSTER".to_owned())
        );
        assert_eq!(of("join").value, "a:1,b:2");
        assert_eq!(of("join").origin, Origin::File(path));
        assert_eq!(of("timing").origin, Origin::Default);
    }

    #[test]
    fn all_mistakes_are_told_at_once_with_where_they_stand() {
        let path = file(
            "wrong.toml",
            b"\xef\xbb\xbf[funk]\nshards = \"many\"\nshrads = 3\n",
        );
        let config = Config {
            config: Some(path),
            ..Config::default()
        };
        let variable = |name: &str| (name == "FUNK_CAPACITY").then(|| "-1".to_owned());
        let error = config.load_with(variable).unwrap_err();
        assert_eq!(error.message.lines().count(), 3, "{error}");
        for part in [
            "capacity -1 (FUNK_CAPACITY)",
            "shards \"many\" (",
            "wrong.toml",
            "shrads",
            "expected one of",
        ] {
            assert!(error.message.contains(part), "{part} is not in {error}");
        }
        let missing = Config {
            config: Some("/nonexistent/funk.toml".into()),
            ..Config::default()
        };
        assert!(
            missing
                .load_with(|_| None)
                .unwrap_err()
                .message
                .contains("/nonexistent/funk.toml")
        );
    }

    #[cfg(unix)]
    #[test]
    #[allow(clippy::disallowed_methods, reason = "the other end of a pipe")]
    fn settings_come_through_a_pipe_unless_they_are_endless() {
        use std::io::Write;
        use std::os::fd::AsRawFd;

        let load = |path: String| {
            let config = Config {
                config: Some(path.into()),
                ..Config::default()
            };
            config.load_with(|_| None)
        };
        let (short, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"shards = 7").unwrap();
        drop(writer);
        let loaded = load(format!("/dev/fd/{}", short.as_raw_fd())).unwrap();
        assert_eq!(loaded.config.shards, Some(7));

        let (endless, mut writer) = std::io::pipe().unwrap();
        let writing = std::thread::spawn(move || while writer.write_all(&[b'#'; 4096]).is_ok() {});
        for path in [
            format!("/dev/fd/{}", endless.as_raw_fd()),
            "/dev/zero".into(),
        ] {
            let message = load(path).unwrap_err().message;
            assert!(
                message.contains("larger than the limit of 1048576 bytes; check that --config"),
                "{message}"
            );
        }
        drop(endless);
        writing.join().unwrap();
    }

    #[test]
    fn files_may_be_in_the_encodings_of_editors() {
        let load = |name: &str, bytes: &[u8]| {
            let config = Config {
                config: Some(file(name, bytes)),
                ..Config::default()
            };
            config.load_with(|_| None).map(|loaded| loaded.config)
        };
        let text = "\u{feff}app-version = 'n\u{fc}'\rshards = 2\r\n";
        let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let config = load("wide.toml", &wide).unwrap();
        assert_eq!(
            (config.app_version.as_deref(), config.shards),
            (Some("n\u{fc}"), Some(2))
        );
        let error = load("latin.toml", b"app-version = 'n\xfc'").unwrap_err();
        assert!(error.message.contains("save it as UTF-8"), "{error}");
    }
}
