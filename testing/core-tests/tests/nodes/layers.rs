//! The layers of the library, of `funk-state` and of the proxy's state, as ARCHITECTURE.md draws them. A module may use only those that its line names.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

type Layers = &'static [(&'static str, &'static [&'static [&'static str]])];

/// Values, and the switches of deliberate faults. Every module may use them.
const BASE: &[&str] = &["types", "testing::mutants", "mutants"];

/// A node, the types that its services are given, and the layers below them. `node` and these three `api` modules refer to each
/// other: a service is given a handle to the node that runs it.
#[rustfmt::skip]
const NODE: &[&str] = &[
    "runtime", "transport", "engine", "raft", "storage", "wire", "node", "telemetry", "api::handle", "api::guard", "api::service",
    "testing::observer",
];

/// Each module with those that it may use besides itself and [`BASE`]. The longest matching path names a module.
const LAYERS: Layers = &[
    ("types", &[]),
    ("testing::mutants", &[]),
    // No clock, task, socket or disk: the engine is a pure state machine.
    ("engine", &[]),
    ("testing::observer", &[&["engine"]]),
    ("runtime", &[]),
    ("transport", &[&["runtime"]]),
    ("wal", &[&["runtime"]]),
    ("raft", &[&["runtime", "transport", "engine", "wal"]]),
    ("storage", &[&["runtime", "engine", "wal", "raft"]]),
    ("wire", &[&["runtime", "transport", "engine", "raft"]]),
    ("telemetry", &[&["runtime", "engine", "wire"]]),
    ("node", &[NODE]),
    ("api::handle", &[NODE]),
    ("api::guard", &[NODE]),
    ("api::service", &[NODE]),
    ("api::shutdown", &[NODE]),
    ("api::cluster", &[NODE, &["api::shutdown"]]),
    ("node::driver", &[NODE]),
    (
        "api",
        &[NODE, &["node::driver", "api::cluster", "api::shutdown"]],
    ),
];

const STATE_VALUES: &[&str] = &["format", "store::batch", "store::scan", "later"];
const BELOW_SHELL: &[&str] = &["engine", "store", "wire", "lock"];
const ABOVE_SHELL: &[&str] = &["shell", "api", "operator", "http", "internal"];

/// The same for `funk-state`. `later` and `lock` are functions at its root.
const STATE_LAYERS: Layers = &[
    ("later", &[]),
    ("lock", &[]),
    ("mutants", &[]),
    ("types", &[STATE_VALUES]),
    ("format", &[STATE_VALUES]),
    ("store::batch", &[]),
    ("store::scan", &[]),
    ("engine", &[STATE_VALUES]),
    ("wire", &[STATE_VALUES, &["engine", "lock"]]),
    ("store", &[STATE_VALUES, &["lock"]]),
    ("shell", &[STATE_VALUES, BELOW_SHELL]),
    ("api", &[STATE_VALUES, BELOW_SHELL, ABOVE_SHELL]),
    ("operator", &[STATE_VALUES, BELOW_SHELL, ABOVE_SHELL]),
    ("http", &[STATE_VALUES, BELOW_SHELL, ABOVE_SHELL]),
    ("internal", &[STATE_VALUES, BELOW_SHELL, ABOVE_SHELL]),
];

/// The parts of the entities' shell, from the bottom up. A part may use only those before it.
const SHELL_PARTS: &[&str] = &[
    "node",
    "gateway",
    "shards",
    "custody",
    "pipeline",
    "records",
    "transaction",
    "spans",
    "declarations",
    // The struct through which handlers reach the parts before it, and the registry.
    "Shell",
    "execution",
    "registry",
    "scheduler",
    "indexes",
    "feed",
    "limits",
    "monitor",
    "inspector",
    "service",
];

/// Methods that types of other crates have too, so that the name alone does not tell which one is called.
const FOREIGN_METHODS: &[&str] = &["is_empty", "get_or_insert", "into_response"];

/// Files and folders with one of these in their names may use any module.
const TEST_NAMES: [&str; 3] = ["tests", "fuzzing", "conformance"];

/// The layer that a path belongs to.
fn module_of(layers: Layers, path: &[&str]) -> Option<&'static str> {
    let is_prefix =
        |name: &&str| path.starts_with(&name.split_terminator("::").collect::<Vec<_>>());
    let names = layers.iter().map(|(name, _)| *name);
    names.filter(is_prefix).max_by_key(|name| name.len())
}

fn may_use(layers: Layers, module: &str, used: &str) -> bool {
    let (_, allowed) = layers.iter().find(|(name, _)| *name == module).unwrap();
    module == used || BASE.contains(&used) || allowed.concat().contains(&used)
}

/// Names, `::` and single other characters.
fn tokens(code: &str) -> Vec<&str> {
    let (mut tokens, mut rest) = (Vec::new(), code.trim_start());
    while let Some(first) = rest.chars().next() {
        let length = match rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_') {
            Some(0) if rest.starts_with("::") => 2,
            Some(0) => first.len_utf8(),
            end => end.unwrap_or(rest.len()),
        };
        tokens.push(&rest[..length]);
        rest = rest[length..].trim_start();
    }
    tokens
}

/// Reads the path or the `use` tree at the start of `tokens` into `found`, and returns what follows it.
fn read_tree<'a, 't>(
    mut tokens: &'t [&'a str],
    mut path: Vec<&'a str>,
    found: &mut Vec<Vec<&'a str>>,
) -> &'t [&'a str] {
    loop {
        let (&token, rest) = tokens.split_first().unwrap();
        tokens = rest;
        match token {
            "{" => {
                while tokens[0] != "}" {
                    tokens = read_tree(tokens, path.clone(), found);
                    tokens = tokens.strip_prefix(&[","]).unwrap_or(tokens);
                }
                return &tokens[1..];
            }
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            name => path.push(name),
        }
        match tokens {
            ["::", rest @ ..] => tokens = rest,
            ["as", _, rest @ ..] | rest => {
                found.push(path);
                return rest;
            }
        }
    }
}

/// The absolute paths that the code of the module `here` names through `crate::` or `super::`.
fn used<'a>(code: &'a str, here: &[&'a str]) -> Vec<Vec<&'a str>> {
    let (tokens, mut found) = (tokens(code), Vec::new());
    let mut rest = &tokens[..];
    while !rest.is_empty() {
        rest = match rest {
            ["crate" | "super", "::", ..] => read_tree(rest, here.to_vec(), &mut found),
            _ => &rest[1..],
        };
    }
    found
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

/// The path of the module in `file`, which is relative to its crate's `src`.
fn module_path(file: &Path) -> Vec<&str> {
    let stem = file.to_str().unwrap().trim_end_matches(".rs");
    stem.split('/').filter(|part| *part != "mod").collect()
}

/// A file without its comments and tests.
fn product_code(file: &Path) -> String {
    let text = fs::read_to_string(file).unwrap();
    let lines = text.lines().map(|line| line.split("//").next().unwrap());
    let code: String = lines.flat_map(|line| [line, "\n"]).collect();
    // An exported macro has to use public paths.
    code.split("\nmod tests {")
        .next()
        .unwrap()
        .replace("$crate::", "")
}

/// Every forbidden use in the crate whose code is in `source`, and the modules that were checked.
fn check(layers: Layers, source: &Path) -> (Vec<String>, BTreeSet<&'static str>) {
    let (mut violations, mut checked) = (Vec::new(), BTreeSet::new());
    for file in product_files(source, Path::new("")) {
        let here = module_path(&file);
        if here == ["lib"] || here == ["testing"] {
            continue;
        }
        let module =
            module_of(layers, &here).unwrap_or_else(|| panic!("{here:?} is not in LAYERS"));
        let code = product_code(&source.join(&file));
        for path in used(&code, &here) {
            // A re-export of the crate root would hide which module is used.
            if !module_of(layers, &path).is_some_and(|used| may_use(layers, module, used)) {
                violations.push(format!("{} uses {}", file.display(), path.join("::")));
            }
        }
        checked.insert(module);
    }
    (violations, checked)
}

#[test]
fn modules_use_only_the_layers_below_them() {
    let (violations, checked) = check(
        LAYERS,
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("../../core/src"),
    );
    assert!(violations.is_empty(), "{violations:#?}");
    for (module, _) in LAYERS {
        assert!(checked.contains(module), "no file of {module} was checked");
    }
}

#[test]
fn the_engine_of_entities_is_pure_and_below_their_api() {
    const IMPURE: [&str; 10] = [
        "async",
        "tokio",
        "runtime",
        "Mutex",
        "RwLock",
        "atomic",
        "Arc",
        "Instant",
        "SystemTime",
        "Cluster",
    ];
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../state/src");
    let (violations, checked) = check(STATE_LAYERS, &source);
    assert!(violations.is_empty(), "{violations:#?}");
    assert!(checked.contains("engine") && checked.contains("shell"));
    for file in product_files(&source, Path::new("engine")) {
        let code = product_code(&source.join(&file));
        let impure = tokens(&code)
            .into_iter()
            .find(|token| IMPURE.contains(token));
        assert_eq!(impure, None, "{}", file.display());
    }
}

/// Splits formatted code into its `impl` blocks, each with the name of its type, and the code between them, with an empty name.
fn blocks(code: &str) -> Vec<(&str, Vec<&str>)> {
    let mut blocks = vec![("", Vec::new())];
    for line in code.lines() {
        let words = tokens(line);
        if line.starts_with("impl") {
            let mut depth = 0;
            let outside_generics = words.iter().filter(|word| {
                depth += i32::from(**word == "<") - i32::from(**word == ">");
                depth == 0 && word.starts_with(char::is_uppercase)
            });
            blocks.push((
                Vec::from_iter(outside_generics).pop().unwrap_or(&""),
                Vec::new(),
            ));
        }
        blocks.last_mut().unwrap().1.extend(words);
        if line == "}" {
            blocks.push(("", Vec::new()));
        }
    }
    blocks
}

/// Which children of the module in `folder` each child uses, by a path or by calling a method. `mod.rs` is no child.
///
/// A call counts if its receiver is `self` or is named after its type, or if no other method in the crate has its name of several words.
fn dependencies(source: &Path, folder: &Path) -> BTreeMap<String, BTreeSet<String>> {
    let files = product_files(source, Path::new(""))
        .into_iter()
        .filter(|file| file.extension() == Some("rs".as_ref()));
    let files = Vec::from_iter(files.map(|file| (product_code(&source.join(&file)), file)));
    let parent = module_path(folder);
    let child = |path: &[&str]| Some(path.strip_prefix(&parent[..])?.first()?.to_string());
    let mut methods: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (code, file) in &files {
        for (owner, words) in blocks(code).iter().filter(|(owner, _)| !owner.is_empty()) {
            for pair in words.windows(2).filter(|pair| pair[0] == "fn") {
                methods
                    .entry(pair[1])
                    .or_default()
                    .push((*owner, child(&module_path(file))));
            }
        }
    }
    let mut graph: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (code, file) in &files {
        let here = module_path(file);
        let Some(user) = child(&here) else { continue };
        let found = graph.entry(user.clone()).or_default();
        found.extend(used(code, &here).iter().filter_map(|path| child(path)));
        for (own_type, words) in blocks(code) {
            for call in words.windows(4) {
                let &[receiver, ".", name, "(" | "::"] = call else {
                    continue;
                };
                let receiver = if receiver == "self" {
                    own_type
                } else {
                    receiver
                };
                let candidates = methods.get(name).map_or(&[][..], Vec::as_slice);
                let is_unique =
                    candidates.len() == 1 && name.contains('_') && !FOREIGN_METHODS.contains(&name);
                let called = candidates
                    .iter()
                    .filter(|(owner, _)| is_unique || owner.eq_ignore_ascii_case(receiver));
                found.extend(called.filter_map(|(_, child)| child.clone()));
            }
        }
        found.remove(&user);
    }
    graph
}

/// The part of a graph that is in a cycle, or uses one.
fn cyclic(mut graph: BTreeMap<String, BTreeSet<String>>) -> BTreeMap<String, BTreeSet<String>> {
    while let Some(leaf) = graph
        .iter()
        .find(|(_, used)| !used.iter().any(|module| graph.contains_key(module)))
        .map(|(module, _)| module.clone())
    {
        graph.remove(&leaf);
    }
    graph
}

#[test]
fn the_parts_of_the_entities_shell_use_only_those_below_them() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../state/src");
    let graph = dependencies(&source, Path::new("shell"));
    assert!(graph["transaction"].contains("records"));
    let rank = |part: &str| {
        let rank = SHELL_PARTS.iter().position(|known| *known == part);
        rank.unwrap_or_else(|| panic!("{part} is not in SHELL_PARTS"))
    };
    for (part, used) in &graph {
        let above = Vec::from_iter(used.iter().filter(|used| rank(used) > rank(part)));
        assert!(above.is_empty(), "{part} uses {above:?}");
    }
}

#[test]
fn the_modules_of_the_entities_shell_import_each_other_without_a_cycle() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../state/src");
    let files = product_files(&source, Path::new("shell"));
    for folder in BTreeSet::from_iter(files.iter().filter_map(|file| file.parent())) {
        let graph = dependencies(&source, folder);
        assert!(!graph.is_empty(), "{}", folder.display());
        let cycle = cyclic(graph);
        assert!(cycle.is_empty(), "in or above a cycle: {cycle:#?}");
    }
}

#[test]
fn the_modules_of_the_proxys_state_use_each_other_without_a_cycle() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proxy/src");
    let graph = dependencies(&source, Path::new("state"));
    // Only by a method: the listener imports nothing from that file.
    assert!(graph["listener"].contains("calls"));
    let cycle = cyclic(graph);
    assert!(cycle.is_empty(), "in or above a cycle: {cycle:#?}");
}

#[test]
fn a_cycle_of_method_calls_is_found_without_any_import() {
    let checkout = format!("layers-calls-{}", std::process::id());
    let source = Path::new(env!("CARGO_TARGET_TMPDIR")).join(checkout);
    fs::create_dir_all(source.join("part")).unwrap();
    for (file, method) in [
        ("a", "fn the_first(&self) { self.second() }"),
        ("b", "fn second(&self) { self.whole.third::<u8>() }"),
        ("c", "fn third<T>(&self) { any().the_first() }"),
        ("d", "fn fourth(&self) { self.clock.second() }"),
    ] {
        let code = format!("impl<S> Whole<S> {{\n    {method}\n}}\n");
        fs::write(source.join(format!("part/{file}.rs")), code).unwrap();
    }
    let cycle = cyclic(dependencies(&source, Path::new("part")));
    fs::remove_dir_all(&source).unwrap();
    assert_eq!(Vec::from_iter(cycle.keys()), ["a", "b", "c"]);
}

#[test]
fn violations_are_found_wherever_the_checkout_is() {
    let checkout = format!("layers-tests-{}", std::process::id());
    let source = Path::new(env!("CARGO_TARGET_TMPDIR")).join(checkout);
    fs::create_dir_all(source.join("engine")).unwrap();
    let code = "use crate::{types::{raft, c as d}, node::driver, Event}; super::runtime::now();";
    fs::write(source.join("engine/mod.rs"), code).unwrap();
    fs::write(source.join("engine/tests.rs"), code).unwrap();
    let (violations, _) = check(LAYERS, &source);
    fs::remove_dir_all(&source).unwrap();
    let expected = ["node::driver", "Event", "runtime::now"];
    assert_eq!(
        violations,
        expected.map(|used| format!("engine/mod.rs uses {used}"))
    );
}
