use std::path::{Path, PathBuf};

use clap::error::ErrorKind;

use super::*;

/// The crates whose messages reach users.
const CRATES: [&str; 8] = [
    "cli",
    "cluster",
    "config",
    "core",
    "http",
    "proxy",
    "state",
    "transport-quic",
];

#[test]
fn a_command_gets_the_flags_that_it_takes() {
    let connection = Connection {
        addresses: vec!["[::1]:1".to_owned(), "n2:2".to_owned()],
        flags: vec!["--tls".to_owned(), "my certs".to_owned()],
    };
    let (one, all) = (
        "--connect '[::1]:1' --tls 'my certs'",
        "--connect '[::1]:1,n2:2' --tls 'my certs'",
    );
    assert_eq!(
        connection.complete("see `funk status`, `x` or `funk state get a -- -b`"),
        format!("see `funk status {one}`, `x` or `funk state get {all} a -- -b`")
    );
    assert_eq!(
        connection.complete(&format!("`{}`", command(&["state", "get"], &["a", "b'"]))),
        "`funk --encoded state get a b%27 --connect '%5B::1%5D:1,n2:2' --tls my%20certs`"
    );
    let others = "`funk state import` runs, `funk ca init d`, `funk status --connect a:1`, `funk ";
    assert_eq!(connection.complete(others), others);
    let default = Connection {
        addresses: vec!["127.0.0.1:7401".to_owned()],
        flags: Vec::new(),
    };
    assert_eq!(
        default.complete("`funk state resume`"),
        "`funk state resume`"
    );
}

#[cfg(unix)]
#[test]
fn each_shell_passes_a_word_on_as_it_was() {
    let words = [
        "ann",
        "",
        "a b",
        "=ls",
        "%self",
        "é",
        "it's",
        "\\'; exit 1; #",
        "-$x%41",
        "`a`\n\u{202e}'f",
    ];
    let mut shells = 0;
    for shell in ["sh", "bash", "zsh", "fish"] {
        let passed = |arguments: &str| {
            let script = format!(r"printf '%s|' funk {arguments}");
            let output = std::process::Command::new(shell)
                .args(["-c", &script])
                .output();
            let text = String::from_utf8(output.ok()?.stdout).unwrap();
            Some(Vec::from_iter(text.split_terminator('|').map(Into::into)))
        };
        // The console's check installs all four.
        if passed("").is_none() {
            continue;
        }
        shells += 1;
        for word in words {
            let command = command(&["get"], &[word]);
            assert!(!command.contains(['`', '\n', '\u{202e}', ';']), "{command}");
            let decoded = encoding::decode(passed(&command["funk".len()..]).unwrap())
                .ok()
                .unwrap();
            assert_eq!(decoded.last().unwrap(), word, "{shell}: {command}");
            assert_eq!(passed(&quote(word)).unwrap(), ["funk", word], "{shell}");
        }
    }
    assert!(shells >= 2);
}

fn sources() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut paths = Vec::from(CRATES.map(|name| root.join(name).join("src")));
    let mut files = Vec::new();
    while let Some(path) = paths.pop() {
        if path
            .file_stem()
            .is_some_and(|name| name == "tests" || name == "hints")
        {
            continue;
        }
        match path.read_dir() {
            Ok(entries) => paths.extend(entries.map(|entry| entry.unwrap().path())),
            Err(_) if path.extension().is_some_and(|end| end == "rs") => files.push(path),
            Err(_) => {}
        }
    }
    files
}

/// A file without its comments and tests. Lines that a backslash continues are joined.
fn code(path: &Path) -> String {
    let source = std::fs::read_to_string(path).unwrap();
    let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let (mut code, mut is_continued) = (String::new(), false);
    for line in source
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"))
    {
        let line = if is_continued {
            line.trim_start()
        } else {
            line
        };
        is_continued = line.ends_with('\\');
        code += line.trim_end_matches('\\');
        code += if is_continued { "" } else { "\n" };
    }
    code
}

/// Each command in backticks, and whether the text tells the reader to run it.
fn quoted_commands(text: &str) -> impl Iterator<Item = (&str, bool)> {
    text.match_indices("`funk ").filter_map(|(at, _)| {
        let (command, _) = text[at + 1..].split_once('`')?;
        let verb = text[..at]
            .split_whitespace()
            .next_back()
            .unwrap_or_default();
        let is_order = ["run", "with"].contains(&&*verb.to_lowercase());
        Some((command, is_order))
    })
}

/// Each command in the examples of a help text. Two spaces begin its explanation.
fn examples(help: &str) -> Vec<String> {
    let help = help.replace("\\\n       ", "");
    let lines = help.lines().filter_map(|line| line.strip_prefix("  "));
    let commands = lines.flat_map(|line| line.split("  ").next().unwrap().split("&&"));
    let commands = commands.filter_map(|command| Some(&command[command.find("funk ")?..]));
    commands.map(str::to_owned).collect()
}

/// The words that a shell would pass to the first program, with a value for each placeholder.
fn arguments(command: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let (mut is_quoted, mut is_placeholder) = (false, false);
    for c in command.chars() {
        let word = words.last_mut().unwrap();
        match c {
            '\'' => is_quoted = !is_quoted,
            '{' if word.is_empty() => (*word, is_placeholder) = ("N".to_owned(), true),
            '{' => is_placeholder = true,
            '}' => is_placeholder = false,
            _ if is_placeholder => {}
            '|' | '>' | '<' | '#' if !is_quoted => break,
            ' ' if !is_quoted => words.push(String::new()),
            c => word.push(c),
        }
    }
    words.retain(|word| !word.is_empty());
    for at in 1..words.len() {
        if words[at]
            .chars()
            .all(|c| c.is_ascii_uppercase() || c == '_')
        {
            words[at] = sample(&words[at - 1], &words[at]).to_owned();
        }
    }
    words
}

fn sample(previous: &str, placeholder: &str) -> &'static str {
    match (previous, placeholder) {
        ("--connect" | "--listen" | "--join", _) | (_, "ADDR") => "127.0.0.1:1",
        ("--at", _) | (_, "TIME") => "2026-01-01T00:00:00Z",
        ("--archive", _) | (_, "URL") => "file:///archive",
        (_, "PATH") => "/path",
        _ => "1",
    }
}

/// Why clap rejects a command. A text may name a command or a flag without the rest, unless it tells the reader to run it.
fn rejection(program: &mut clap::Command, command: &str, is_order: bool) -> Option<String> {
    let words = arguments(command);
    let error = program.try_get_matches_from_mut(&words).err()?;
    let is_incomplete = match error.kind() {
        ErrorKind::InvalidValue => words.last()?.starts_with("--"),
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => true,
        _ => false,
    };
    // A proxy may get its other flags from variables or a file.
    let is_part = words[1] == "proxy" && !command.contains("--upstream");
    // A last placeholder may stand for several words.
    let may_be_incomplete = !is_order || is_part || command.ends_with("{}");
    let is_fine = error.kind() == ErrorKind::DisplayHelp || (is_incomplete && may_be_incomplete);
    (!is_fine).then(|| format!("`{command}`: {error}"))
}

#[test]
fn clap_accepts_each_command_in_a_message_or_a_help_text() {
    let (mut found, mut pending) = (Vec::new(), vec![Program::command()]);
    while let Some(mut command) = pending.pop() {
        let help = command.render_long_help().to_string();
        found.extend(quoted_commands(&help).map(|(text, is_order)| (text.to_owned(), is_order)));
        let after = command.get_after_help().map(ToString::to_string);
        found.extend(
            examples(&after.unwrap_or_default())
                .into_iter()
                .map(|text| (text, true)),
        );
        pending.extend(command.get_subcommands().cloned());
    }
    for path in sources() {
        // `funk state {work}` has no fixed name.
        let code = code(&path).replace("{work}", "timers");
        found.extend(quoted_commands(&code).map(|(text, is_order)| (text.to_owned(), is_order)));
    }
    found.sort();
    found.dedup();
    for sample in ["funk ctl step-down --to n2", "funk ctl remove NAME"] {
        assert!(found.contains(&(sample.to_owned(), true)), "{sample}");
    }
    let program = &mut Program::command();
    assert!(rejection(program, "funk state feed --forget", true).is_some());
    let rejected = found.iter();
    let rejected = rejected.filter_map(|(text, is_order)| rejection(program, text, *is_order));
    let rejected = Vec::from_iter(rejected);
    assert!(rejected.is_empty(), "{}", rejected.join("\n"));
}
