//! The names of environment variables, and the variables that are meant as settings but spell none.

use std::ffi::OsString;

pub(crate) const PREFIX: &str = "FUNK_";
/// The filter of the log, which is no setting of a node.
const LOG: &str = "FUNK_LOG";
/// A name with so many letters after its prefix may have two mistakes. A shorter one may have one.
const LONG_NAME: usize = 8;
/// Words that people add to the name of a setting, as in `FUNK_CLUSTER_NAME`.
const ADDED_WORDS: [&str; 8] = [
    "ADDR",
    "ADDRESS",
    "DIR",
    "DIRECTORY",
    "FILE",
    "NAME",
    "PATH",
    "URL",
];

/// The variable of a setting: `FUNK_DATA_DIR` for `data-dir`.
pub(crate) fn of_setting(name: &str) -> String {
    format!("{PREFIX}{}", name.replace('-', "_").to_uppercase())
}

/// A variable that has the prefix, and is not a setting.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Unknown {
    pub(crate) name: String,
    /// The variable that it nearly spells.
    pub(crate) meant: Option<String>,
}

/// Those of `variables` that begin like a setting, and are neither one of `settings` nor set by Kubernetes.
pub(crate) fn unknown(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
    settings: &[String],
) -> Vec<Unknown> {
    let known = settings.iter().map(|name| of_setting(name));
    let known: Vec<String> = known.chain([LOG.to_owned()]).collect();
    let classify = |(name, value): (OsString, OsString)| {
        let name = name
            .into_string()
            .ok()
            .filter(|name| !known.contains(name))?;
        let rest = name.strip_prefix(PREFIX);
        if rest.is_some_and(|rest| is_service_link(rest, &value.to_string_lossy())) {
            return None;
        }
        let meant = nearest(&name, &known);
        (rest.is_some() || meant.is_some()).then_some(Unknown { name, meant })
    };
    variables.into_iter().filter_map(classify).collect()
}

/// The known variable that differs from `name` only by case, separators, a letter or two, or one added word.
fn nearest(name: &str, known: &[String]) -> Option<String> {
    let letters = |name: &str| {
        let letters = name.to_uppercase().replace(['_', '-', '.', ' '], "");
        letters.strip_prefix("FUNK").map(str::to_owned)
    };
    let given = letters(name)?;
    let distance = |variable: &String| {
        let wanted = letters(variable)?;
        let distance = strsim::damerau_levenshtein(&given, &wanted);
        let allowed = if wanted.len() < LONG_NAME { 1 } else { 2 };
        let has_added_word = given
            .strip_prefix(&wanted)
            .is_some_and(|rest| ADDED_WORDS.contains(&rest));
        (distance <= allowed || has_added_word).then(|| (distance, variable.clone()))
    };
    known
        .iter()
        .filter_map(distance)
        .min()
        .map(|(_, variable)| variable)
}

/// Whether Kubernetes sets this variable, given without its prefix, for a Service named `funk` or `funk-...`.
fn is_service_link(name: &str, value: &str) -> bool {
    let words: Vec<&str> = name.split('_').collect();
    let is_link = |at: usize| match words[at..] {
        ["SERVICE", "HOST"] | ["SERVICE", "PORT", ..] | ["PORT", _, "TCP" | "UDP" | "SCTP", ..] => {
            true
        }
        ["PORT"] => value.contains("://"),
        _ => false,
    };
    (0..words.len()).any(is_link)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `None` if the variable is accepted in silence. Otherwise what it is taken to mean.
    fn meaning(name: &str) -> Option<Option<String>> {
        let settings = ["data-dir", "join", "bootstrap-expect", "tag"].map(str::to_owned);
        let found = unknown([(name.into(), "tcp://192.0.2.1:80".into())], &settings);
        found.into_iter().next().map(|found| found.meant)
    }

    #[test]
    fn a_variable_that_nearly_spells_a_setting_is_recognised() {
        for (name, meant) in [
            ("FUNK_DATADIR", "FUNK_DATA_DIR"),
            ("FUNK_DATA-DIR", "FUNK_DATA_DIR"),
            ("funk_data_dir", "FUNK_DATA_DIR"),
            ("FUNK_DATA_DRI", "FUNK_DATA_DIR"),
            ("FUNK_BOOSTRAP_EXPECTS", "FUNK_BOOTSTRAP_EXPECT"),
            ("FUNK_TAGS", "FUNK_TAG"),
            ("FUNK_JOIN_ADDRESS", "FUNK_JOIN"),
        ] {
            assert_eq!(meaning(name), Some(Some(meant.to_owned())), "{name}");
        }
        assert_eq!(meaning("FUNK_PROGRAM"), Some(None));
        for name in [
            "FUNK_JOIN",
            "FUNK_LOG",
            "FUNK_PORT",
            "FUNK_SERVICE_HOST",
            "FUNKY",
            "DATA_DIR",
        ] {
            assert_eq!(meaning(name), None, "{name}");
        }
    }
}
