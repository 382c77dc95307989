//! Makes the commands in messages work as they are printed.
//!
//! A message has a command in backticks, without the flags that reach the cluster: the nodes, which write many of them, do not know those.

pub(crate) mod encoding;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::OnceLock;

use clap::CommandFactory;

use crate::Program;
use encoding::FLAG;

/// How this process has reached its cluster.
static CONNECTION: OnceLock<Connection> = OnceLock::new();
/// For the commands that take only one address.
static RESPONDING: OnceLock<SocketAddr> = OnceLock::new();

struct Connection {
    addresses: Vec<String>,
    /// All flags but `--connect`.
    flags: Vec<String>,
}

/// Only the first call counts, because later clients ask single nodes of the same cluster.
pub(crate) fn remember(addresses: Vec<String>, flags: Vec<String>) {
    _ = CONNECTION.set(Connection { addresses, flags });
}

/// The first of several addresses may be that of a node that is down.
pub(crate) fn remember_responding(address: SocketAddr) {
    _ = RESPONDING.set(address);
}

/// Adds this process's flags to each command in a message. Not for stored data, which may look like a command.
pub(crate) fn complete(message: &str) -> String {
    match CONNECTION.get() {
        Some(connection) => connection.complete(message),
        None => message.to_owned(),
    }
}

fn is_plain(c: char) -> bool {
    c.is_ascii_alphanumeric() || "@%+=:,./-_".contains(c)
}

/// A word as sh, bash, zsh and fish all read it. Text that a user may have chosen needs [`command`].
pub(crate) fn quote(word: &str) -> String {
    // Zsh expands a leading `=`, and fish `%self`.
    if !word.is_empty() && word.chars().all(is_plain) && !word.starts_with(['=', '%']) {
        return word.to_owned();
    }
    // Fish also reads a backslash within quotes as an escape.
    let inner = word.chars().map(|c| match c {
        '\'' | '\\' => format!(r"'\{c}'"),
        c => c.to_string(),
    });
    format!("'{}'", String::from_iter(inner))
}

/// A command of this program, quoted for a shell. The operands come last, after `--` if one looks like a flag.
pub(crate) fn command(words: &[&str], operands: &[&str]) -> String {
    let end_of_flags = operands.iter().any(|word| word.starts_with('-'));
    let words = [words, end_of_flags.then_some("--").as_slice(), operands].concat();
    match words.iter().any(|word| encoding::is_needed(word)) {
        true => format!("funk {FLAG} {}", join(&words, true)),
        false => format!("funk {}", join(&words, false)),
    }
}

fn join(words: &[impl AsRef<str>], is_encoded: bool) -> String {
    let quoted = words.iter().map(|word| match is_encoded {
        true => quote(&encoding::encode(word.as_ref())),
        false => quote(word.as_ref()),
    });
    Vec::from_iter(quoted).join(" ")
}

impl Connection {
    fn complete(&self, message: &str) -> String {
        let (mut completed, mut rest) = (String::new(), message);
        while let Some(start) = rest.find("`funk ")
            && let (before, after) = rest.split_at(start + 1)
            && let Some((command, after)) = after.split_once('`')
        {
            completed += before;
            completed += self.with_flags(command).as_deref().unwrap_or(command);
            completed.push('`');
            rest = after;
        }
        completed + rest
    }

    /// `None` if the command needs none, has them, or is only named.
    fn with_flags(&self, text: &str) -> Option<String> {
        let (program, words) = (Program::command(), Vec::from_iter(text.split(' ')));
        let is_encoded = words.get(1) == Some(&FLAG);
        let (mut command, mut depth) = (&program, 1 + usize::from(is_encoded));
        while let Some(inner) = words
            .get(depth)
            .and_then(|word| command.find_subcommand(word))
        {
            (command, depth) = (inner, depth + 1);
        }
        let connect = command
            .get_arguments()
            .find(|flag| flag.get_id() == "connect")?;
        let is_only_named = || {
            let parsed = program.clone().try_get_matches_from(&words);
            depth == words.len() && parsed.is_err()
        };
        if words.contains(&"--connect") || is_only_named() {
            return None;
        }
        let addresses = match (connect.get_value_delimiter(), RESPONDING.get()) {
            (Some(_), _) => self.addresses.join(","),
            (None, Some(address)) if self.addresses.len() > 1 => address.to_string(),
            (None, _) => self.addresses.first()?.clone(),
        };
        let is_default = connect
            .get_default_values()
            .iter()
            .any(|it| *it == *addresses);
        let connect = (!is_default).then(|| ["--connect".to_owned(), addresses]);
        let flags = connect.iter().flatten().chain(&self.flags);
        let flags = Vec::from_iter(flags.map(|word| join(&[word], is_encoded)));
        // No flag may follow `--`.
        let (before, after) = words.split_at(match words.contains(&"--") {
            true => depth,
            false => words.len(),
        });
        let flags = Vec::from_iter(flags.iter().map(String::as_str));
        Some([before, &flags, after].concat().join(" "))
    }
}
