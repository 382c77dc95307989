//! The order of the library's modules: each uses those above it and no others, so that no circle closes unseen.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// From the ground up. Those in one line belong together: a service is given the handle of the node that runs it.
const LAYERS: &[&[&str]] = &[
    &["limits"],
    &["names"],
    &["ids"],
    &["versions"],
    &["time"],
    &["pace"],
    &["timing"],
    &["mutants"],
    &["settings"],
    &["runtime"],
    &["lookup"],
    &["transport"],
    &["engine", "log_message"],
    &["history"],
    &["plan"],
    &["event_log"],
    &["observer"],
    &["context"],
    &["call"],
    &["spans"],
    &["key"],
    &["state"],
    &["store"],
    &["raft"],
    &["storage"],
    &["wire"],
    &[
        "service",
        "cluster",
        "ending",
        "extension",
        "guard",
        "meters",
        "node",
        "requests",
        "routing",
    ],
    &["health"],
    &["config"],
    &["driver"],
    &["builder"],
    &["client"],
    &["endpoints"],
    &["typed"],
    &["fenced_dir"],
    &["inspect"],
    &["recover"],
    &["signals"],
];

/// Files and folders with one of these in their names may use any module.
const TEST_NAMES: [&str; 3] = ["tests", "fuzzing", "conformance"];

fn layer(module: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.contains(&module))
}

/// The modules that code names after `crate::`, alone or in braces.
fn used<'a>(code: &'a str) -> Vec<&'a str> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let name = |text: &'a str| &text[..text.find(|c| !is_name(c)).unwrap_or(text.len())];
    let mut all = Vec::new();
    for (at, _) in code.match_indices("crate::") {
        let rest = &code[at + "crate::".len()..];
        let Some(group) = rest.strip_prefix('{') else {
            all.push(name(rest));
            continue;
        };
        let mut depth = 0;
        let mut starts = true;
        for (at, c) in group.char_indices() {
            match c {
                '{' => depth += 1,
                '}' if depth == 0 => break,
                '}' => depth -= 1,
                ',' if depth == 0 => starts = true,
                c if starts && is_name(c) => {
                    all.push(name(&group[at..]));
                    starts = false;
                }
                _ => {}
            }
        }
    }
    all
}

/// The files under `path`, which is relative to `source`, without those that only tests use.
fn product_files(source: &Path, path: &Path) -> Vec<PathBuf> {
    // Only the name counts: the path of the checkout may contain any word.
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if TEST_NAMES.iter().any(|word| name.contains(word)) {
        return Vec::new();
    }
    if !source.join(path).is_dir() {
        return vec![path.to_owned()];
    }
    fs::read_dir(source.join(path))
        .unwrap()
        .flat_map(|entry| product_files(source, &path.join(entry.unwrap().file_name())))
        .collect()
}

/// Every use of a higher layer in the crate whose code is in `source`, and the modules that were checked.
fn check(source: &Path) -> (Vec<String>, BTreeSet<String>) {
    let (mut breaches, mut checked) = (Vec::new(), BTreeSet::new());
    for file in product_files(source, Path::new("")) {
        let top = Path::new(file.iter().next().unwrap());
        let module = top.file_stem().unwrap().to_str().unwrap();
        if module == "lib" {
            continue;
        }
        let own = layer(module).unwrap_or_else(|| panic!("{module} has no place in LAYERS"));
        let text = fs::read_to_string(source.join(&file)).unwrap();
        let code = text.split("\n#[cfg(test)]\nmod ").next().unwrap();
        let lines = code
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"));
        let code: String = lines.flat_map(|line| [line, "\n"]).collect();
        let above = |used: &&str| layer(used).is_some_and(|layer| layer > own);
        breaches.extend(
            used(&code)
                .into_iter()
                .filter(above)
                .map(|used| format!("{} uses {used}", file.display())),
        );
        checked.insert(module.to_owned());
    }
    (breaches, checked)
}

#[test]
fn no_module_uses_one_that_is_built_on_it() {
    let (breaches, checked) = check(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    assert!(breaches.is_empty(), "{breaches:#?}");
    for module in LAYERS.concat() {
        assert!(checked.contains(module), "no file of {module} was checked");
    }
}

#[test]
fn breaches_are_found_wherever_the_checkout_is() {
    let checkout = format!("layers-tests-{}", std::process::id());
    let source = Path::new(env!("CARGO_TARGET_TMPDIR")).join(checkout);
    fs::create_dir_all(source.join("engine")).unwrap();
    let code = "use crate::{ids::{raft, c}, driver, raft::f}; crate::client::h()";
    fs::write(source.join("engine/mod.rs"), code).unwrap();
    fs::write(source.join("engine/tests.rs"), code).unwrap();
    let (breaches, _) = check(&source);
    fs::remove_dir_all(&source).unwrap();
    let expected = ["driver", "raft", "client"].map(|used| format!("engine/mod.rs uses {used}"));
    assert_eq!(breaches, expected);
}
