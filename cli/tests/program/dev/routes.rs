//! Routes that the program declares: in `funk dev`, `funk routes` and `--routes-file`.

use std::process::Command;

use funk_harness::process::{Process, funk};
use serde_json::json;

use super::{Project, exits};

const PROGRAM: &[&str] = &["python3", "declaring.py"];

fn project(name: &str) -> Option<Project> {
    let project = Project::new(name)?;
    project.write("declaring.py", include_str!("declaring.py"));
    project.write("funk.toml", "shards = 12\nhttp = '127.0.0.1:0'");
    declare(
        &project,
        &["/carts/{key} kind=cart", "/users/{key} kind=user"],
    );
    Some(project)
}

fn declare(project: &Project, routes: &[&str]) {
    project.write("routes.json", &json!({ "routes": routes }).to_string());
}

fn funk_routes(project: &Project, flags: &[&str]) -> Process {
    let mut command = Command::new(funk());
    command.args([&["routes"], flags, &["--"], PROGRAM].concat());
    command.current_dir(project.0.folder());
    Process::spawn(command, &project.0, "routes")
}

#[test]
fn a_program_is_asked_for_its_routes_at_each_start() {
    let Some(project) = project("dev-routes") else {
        return;
    };
    let dev = project.start(&["--nodes", "1"], PROGRAM);
    assert_eq!(dev.post("/carts/ann", ""), "cart ann");
    assert_eq!(dev.post("/orders?id=7", ""), "None None");
    declare(&project, &["/orders key=query:id kind=order"]);
    dev.act("n1", "restart");
    assert_eq!(dev.post("/orders?id=7", ""), "order 7");
}

#[test]
fn an_explicit_route_wins_and_needs_no_declaration() {
    let Some(project) = project("dev-explicit-routes") else {
        return;
    };
    let dev = project.start(&["--nodes", "1", "--route", "/users key=path:2"], PROGRAM);
    assert_eq!(dev.post("/carts/ann", ""), "cart ann");
    assert_eq!(dev.post("/users/ann/bob", ""), "None bob");
    for declaration in ["not found", r#"{"routes": ["/wrong"]}"#] {
        project.write("routes.json", declaration);
        dev.act("n1", "restart");
        assert_eq!(dev.post("/users/ann/bob", ""), "None bob");
    }
    dev.process.logs(&["only --route applies"]);
}

#[test]
fn wrapped_ids_need_no_secret_of_the_developer() {
    let Some(project) = project("dev-wrap-id") else {
        return;
    };
    let flags = "--nodes 1 --key cookie:sid --wrap-id cookie:sid";
    let dev = project.start(&Vec::from_iter(flags.split(' ')), PROGRAM);
    assert!(dev.post("/", "").starts_with("None funk."));
}

#[test]
fn written_routes_hold_whatever_the_program_declares_later() {
    let Some(project) = project("dev-routes-file") else {
        return;
    };
    exits(funk_routes(&project, &["--output", "funk.routes"]), 0, &[]);
    let check = || funk_routes(&project, &["--check", "funk.routes"]);
    exits(check(), 0, &[]);
    // As editors on Windows save it.
    let text = std::fs::read_to_string(project.path("funk.routes")).unwrap();
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    for bytes in [utf16, text.into_bytes()] {
        std::fs::write(project.path("funk.routes"), bytes).unwrap();
        exits(check(), 0, &[]);
    }
    declare(&project, &["/carts/{key} kind=basket"]);
    let difference = ["- /carts/{key} kind=cart", "+ /carts/{key} kind=basket"];
    exits(check(), 1, &difference);
    let dev = project.start(&["--nodes", "1", "--routes-file", "funk.routes"], PROGRAM);
    assert_eq!(dev.post("/carts/ann", ""), "cart ann");
}

#[test]
fn missing_or_wrong_routes_name_the_next_step() {
    let Some(project) = project("dev-wrong-routes") else {
        return;
    };
    project.write("routes.json", "not found");
    let dev = project.spawn(&["--nodes", "1"], PROGRAM);
    exits(dev, 1, &["declares no routes", "not found", "--key path:1"]);
    for file in ["missing", "routes.json"] {
        let dev = project.spawn(&["--routes-file", file], PROGRAM);
        exits(dev, 2, &["cannot use the routes in", file]);
    }
    declare(&project, &["/a/{key} kind=a", "/a/{key} kind=b"]);
    let routes = funk_routes(&project, &["--output", "funk.routes"]);
    exits(routes, 1, &["kind=a", "kind=b", "different paths"]);
    assert!(!project.path("funk.routes").exists());
}
