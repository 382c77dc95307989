//! The proxy's flags as settings: each can also come from a variable or from the file, like those of the node.
//!
//! Everything here is derived from the definition of [`ProxyArgs`]. Values from other sources are turned into flags, so clap
//! parses and validates them all alike.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::ffi::{OsStr, OsString};
use std::sync::LazyLock;

use clap::error::ContextKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};
use funk_config::internal::hide_passwords;
use funk_config::{Config, Loaded, Origin};
use serde_json::Value;

use super::ProxyArgs;
use crate::failure::Failure;

/// The flags that the proxy has besides those of [`Config`], by their long names.
static FLAGS: LazyLock<BTreeMap<String, Arg>> = LazyLock::new(|| {
    let (node, proxy) = (
        Config::augment_args(command()),
        ProxyArgs::augment_args(command()),
    );
    let is_own = |flag: &&Arg| {
        node.get_arguments()
            .all(|other| other.get_id() != flag.get_id())
    };
    let named = |flag: &Arg| Some((flag.get_long()?.to_owned(), flag.clone()));
    proxy
        .get_arguments()
        .filter(is_own)
        .filter_map(named)
        .collect()
});

fn command() -> Command {
    Command::new("funk proxy").no_binary_name(true)
}

/// The same flag without its relations to others: it is never required, and has no default.
fn standalone(name: &'static str, flag: &'static Arg) -> Arg {
    let copy = Arg::new(name).long(name).action(flag.get_action().clone());
    let copy = match flag.get_num_args() {
        Some(count) => copy.num_args(count),
        None => copy,
    };
    copy.value_delimiter(flag.get_value_delimiter())
}

/// The proxy's flags that are on the command line, with their unparsed values.
#[derive(Clone, Debug, Default)]
pub(crate) struct GivenFlags(pub(crate) BTreeMap<&'static str, Vec<OsString>>);

impl Args for GivenFlags {
    fn augment_args(command: Command) -> Command {
        FLAGS.iter().fold(command, |command, (name, flag)| {
            if command.get_arguments().any(|own| own.get_id() == name) {
                return command;
            }
            let copy = standalone(name, flag).hide(true);
            command.arg(match flag.get_action().takes_values() {
                true => copy.value_parser(value_parser!(OsString)),
                false => copy,
            })
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for GivenFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let names = FLAGS.keys().map(String::as_str);
        let given =
            names.filter(|name| matches.value_source(name) == Some(ValueSource::CommandLine));
        let values = |name| {
            matches
                .get_raw(name)
                .into_iter()
                .flatten()
                .map(OsStr::to_owned)
        };
        Ok(Self(
            given.map(|name| (name, values(name).collect())).collect(),
        ))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The settings of a proxy, completed from all sources.
pub(crate) struct Settings {
    pub(crate) node: Loaded,
    /// The proxy's own settings that were given, each with its values.
    pub(crate) own: BTreeMap<&'static str, (Vec<OsString>, Origin)>,
}

impl Settings {
    /// Reads the variables and the file. The error lists all invalid values, each with its source.
    pub(crate) fn load(config: Config, flags: GivenFlags) -> Result<Self, Failure> {
        let names: Vec<&str> = FLAGS.keys().map(String::as_str).collect();
        let (node, mut found) = config.load_beside(&names);
        let (mut own, mut errors) = (BTreeMap::new(), Vec::new());
        for (name, flag) in &*FLAGS {
            let name = name.as_str();
            if let Some(values) = flags.0.get(name) {
                own.insert(name, (values.clone(), Origin::Given));
            } else if let Some((value, origin)) = found.remove(name) {
                match values(flag, &value).and_then(|values| check(name, flag, values)) {
                    Ok(values) => drop(own.insert(name, (values, origin))),
                    Err(why) => errors.push(format!("{name} {value} ({origin}): {why}")),
                }
            }
        }
        let node = match own.contains_key("state") {
            true => node.map(Loaded::with_state),
            false => node,
        };
        match node {
            Ok(node) if errors.is_empty() => Ok(Self { node, own }),
            node => {
                errors.extend(
                    node.and_then(|node| node.verify())
                        .err()
                        .map(|error| error.message),
                );
                Err(Failure::bad_arguments(hide_passwords(&errors.join("\n"))))
            }
        }
    }

    /// Whether any source has a setting that only a proxy has.
    pub(crate) fn are_of_a_proxy(&self) -> bool {
        !self.own.is_empty()
    }

    /// Validates the proxy's own settings together.
    pub(crate) fn verify(&self) -> Result<(), Failure> {
        let arguments = parse(self.as_flags(|_| true), &self.node)?;
        arguments.proxy.verify().map_err(crate::failure::from_proxy)
    }

    /// Name, value and source of the proxy's own settings, without passwords. A repeated one has a row for each value.
    pub(crate) fn rows(&self) -> Vec<(String, String, Origin)> {
        let mut rows = Vec::new();
        for (name, flag) in FLAGS.iter().filter(|(_, flag)| !flag.is_hide_set()) {
            let (values, origin): (Vec<_>, _) = match self.own.get(name.as_str()) {
                Some((values, origin)) => (
                    values.iter().map(|value| value.to_string_lossy()).collect(),
                    origin,
                ),
                None if !flag.get_action().takes_values() => {
                    (vec!["false".into()], &Origin::Default)
                }
                None => (
                    flag.get_default_values()
                        .iter()
                        .map(|value| value.to_string_lossy())
                        .collect(),
                    &Origin::Default,
                ),
            };
            let values = match flag.get_value_delimiter() {
                None if !values.is_empty() => values,
                _ => vec![values.join(",").into()],
            };
            rows.extend(
                values
                    .iter()
                    .map(|value| (name.clone(), hide_passwords(value), origin.clone())),
            );
        }
        rows
    }

    pub(crate) fn as_flags(&self, include: impl Fn(&Origin) -> bool) -> Vec<OsString> {
        let included = self.own.iter().filter(|(_, (_, origin))| include(origin));
        included
            .flat_map(|(name, (values, _))| as_flags(name, values))
            .collect()
    }
}

/// Completes the words after `funk proxy` from the variables and the file, and parses them.
pub(crate) fn complete(words: &[OsString]) -> Result<ProxyArgs, Failure> {
    let lenient = GivenFlags::augment_args(Config::augment_args(command()));
    let matches = lenient.try_get_matches_from(words).map_err(rejected)?;
    let config = Config::from_arg_matches(&matches).map_err(rejected)?;
    let settings = Settings::load(
        config,
        GivenFlags::from_arg_matches(&matches).map_err(rejected)?,
    )?;
    let added = settings.as_flags(|origin| *origin != Origin::Given);
    let mut arguments = parse([&added, words].concat(), &settings.node)?;
    // The file may be a pipe, which can be read only once.
    arguments.node.loaded = Some(settings.node);
    Ok(arguments)
}

fn parse(words: Vec<OsString>, node: &Loaded) -> Result<ProxyArgs, Failure> {
    let matches = ProxyArgs::augment_args(command())
        .mut_arg("upstream", |flag| flag.required(!node.config.non_member))
        .try_get_matches_from(words);
    matches
        .and_then(|matches| ProxyArgs::from_arg_matches(&matches))
        .map_err(rejected)
}

fn rejected(error: clap::Error) -> Failure {
    let text = hide_passwords(&error.to_string());
    Failure::bad_arguments(text.trim_start_matches("error: ").trim_end())
}

fn as_flags(name: &str, values: &[OsString]) -> Vec<OsString> {
    let bare = OsString::from(format!("--{name}"));
    if !FLAGS[name].get_action().takes_values() {
        return values
            .iter()
            .filter(|value| *value == "true")
            .map(|_| bare.clone())
            .collect();
    }
    if values.is_empty()
        && FLAGS[name]
            .get_num_args()
            .is_some_and(|count| count.min_values() == 0)
    {
        return vec![bare];
    }
    values
        .iter()
        .map(|value| [&*bare, value].join(OsStr::new("=")))
        .collect()
}

/// The values that a variable or an entry of the file gives to a flag.
fn values(flag: &Arg, value: &Value) -> Result<Vec<OsString>, String> {
    let text = |value: &Value| match value {
        Value::String(text) => Ok(text.trim().to_owned()),
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
        _ => Err("expected the same text as after the flag".to_owned()),
    };
    match (flag.get_action(), value) {
        (ArgAction::Append, Value::Array(values)) => values
            .iter()
            .map(|value| text(value).map(OsString::from))
            .collect(),
        (ArgAction::Append, value) => {
            // A value may contain commas, unless the flag is a list that they separate.
            let (text, separators) = (
                text(value)?,
                ['\n', flag.get_value_delimiter().unwrap_or('\n')],
            );
            let parts = text.split(separators).map(str::trim);
            Ok(parts
                .filter(|part| !part.is_empty())
                .map(OsString::from)
                .collect())
        }
        (action, value) if action.takes_values() => Ok(vec![text(value)?.into()]),
        (_, value) => match text(value).as_deref() {
            Ok("true" | "1" | "yes" | "on") => Ok(vec!["true".into()]),
            Ok("false" | "0" | "no" | "off") => Ok(vec!["false".into()]),
            _ => Err("expected true or false".to_owned()),
        },
    }
}

/// Runs the flag's own parser on the values.
fn check(
    name: &'static str,
    flag: &'static Arg,
    values: Vec<OsString>,
) -> Result<Vec<OsString>, String> {
    let alone = standalone(name, flag).value_parser(flag.get_value_parser().clone());
    let Err(error) = command()
        .arg(alone)
        .try_get_matches_from(as_flags(name, &values))
    else {
        return Ok(values);
    };
    Err(match (error.source(), error.get(ContextKind::ValidValue)) {
        (Some(cause), _) => cause.to_string(),
        (None, Some(allowed)) => format!("expected one of: {allowed}"),
        (None, None) => error.kind().to_string(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_repeated_flag_takes_a_list_or_lines_and_a_switch_takes_a_truth_value() {
        let repeated = Arg::new("route").action(ArgAction::Append);
        let routes = Ok(vec![OsString::from("/a x,y"), "/b".into()]);
        assert_eq!(values(&repeated, &json!(["/a x,y", "/b"])), routes);
        assert_eq!(values(&repeated, &json!("/a x,y\n  /b\n")), routes);
        let list = repeated.value_delimiter(',');
        assert_eq!(
            values(&list, &json!("a, b")),
            Ok(vec!["a".into(), "b".into()])
        );
        let switch = Arg::new("json").action(ArgAction::SetTrue);
        assert_eq!(values(&switch, &json!("off")), Ok(vec!["false".into()]));
        assert!(values(&switch, &json!("perhaps")).is_err());
        assert!(values(&Arg::new("key"), &json!(["a", "b"])).is_err());
    }
}
