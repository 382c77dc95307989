//! The proxy's flags in variables and in the file.

use std::collections::BTreeMap;

use super::{Program, ask};
use crate::common::{Ran, Scratch};

const REQUIRED: &str = "http = '127.0.0.1:0'\nupstream = 'http://127.0.0.1:3000'\nkey = 'path:1'\n";

/// Runs `funk WORDS --config FILE`.
fn run(scratch: &Scratch, words: &str, variables: &[(&str, &str)], file: &str) -> Ran {
    let path = scratch.join("proxy.toml");
    std::fs::write(&path, file).unwrap();
    let words: Vec<&str> = words.split(' ').chain(["--config", &path]).collect();
    let mut command = scratch.command(&words);
    command
        .envs(variables.iter().copied())
        .output()
        .unwrap()
        .into()
}

/// The value and the source of each setting.
fn settings(ran: Ran) -> BTreeMap<String, [String; 2]> {
    let rows = ran.json().into_iter().map(|row| {
        let text = |field: &str| row[field].as_str().unwrap().to_owned();
        (text("name"), [text("value"), text("origin")])
    });
    rows.collect()
}

#[test]
fn every_flag_of_the_proxy_is_a_setting() {
    let scratch = Scratch::new("proxy-every-setting");
    let help = scratch.funk(&["proxy", "-h"]).succeeds();
    let flags = help
        .lines()
        .filter_map(|line| line.strip_prefix("      --"));
    let flags: Vec<&str> = flags
        .map(|flag| flag.split([' ', '[']).next().unwrap())
        .collect();
    assert!(
        flags.contains(&"upstream") && flags.contains(&"name"),
        "{help}"
    );
    let shown = settings(run(&scratch, "config check --json", &[], REQUIRED));
    // No setting takes a table, so each one that is read from the file is rejected, but not as unknown.
    let tables: String = flags
        .iter()
        .map(|flag| format!("{flag} = {{}}\n"))
        .collect();
    let rejected = run(&scratch, "proxy", &[], &tables).err;
    assert!(!rejected.contains("unknown field"), "{rejected}");
    for flag in flags {
        assert!(shown.contains_key(flag), "--{flag} is not in {shown:?}");
        assert!(
            flag == "config" || rejected.contains(&format!("{flag} {{}} (")),
            "{flag}: {rejected}"
        );
        let is_set_by_kubernetes =
            flag.rsplit('-').next() == Some("port") || flag.contains("service-");
        assert!(!is_set_by_kubernetes, "a Service would set --{flag}");
    }
}

#[test]
fn flags_override_variables_which_override_the_file() {
    let scratch = Scratch::new("proxy-precedence");
    let file = format!(
        "{REQUIRED}ready = '/file'\nrelease = '/file'\nacquire = '/file'\nnode_http = 9090\nnode-http-host = ['a', 'b']"
    );
    let variables = [
        ("FUNK_READY", "/variable"),
        ("FUNK_RELEASE", "/variable"),
        ("FUNK_ROUTE", "/a key=none\n/b deadline=5"),
    ];
    let shown = settings(run(
        &scratch,
        "config check --json --ready /flag",
        &variables,
        &file,
    ));
    let path = scratch.join("proxy.toml");
    assert_eq!(shown["ready"], ["/flag", "flag"]);
    assert_eq!(shown["release"], ["/variable", "FUNK_RELEASE"]);
    assert_eq!(shown["acquire"], ["/file", &path]);
    assert_eq!(shown["node-http-host"], ["a,b", &path]);
    assert_eq!(shown["route"], ["/a key=none,/b deadline=5", "FUNK_ROUTE"]);
    assert_eq!(shown["deadline"], ["30", "default"]);
    assert!(!settings(run(&scratch, "config check --json", &[], "")).contains_key("upstream"));
}

#[test]
fn all_invalid_settings_are_listed_with_their_sources_and_without_passwords() {
    let scratch = Scratch::new("proxy-invalid-settings");
    let url = "postgres://ann:s3cret@db/shop";
    for command in ["proxy", "config check"] {
        let file = format!("deadline = -1\nshards = 'many'\nstat = '{url}'");
        let invalid = run(&scratch, command, &[("FUNK_UPSTREAM", url)], &file);
        invalid.fails(
            2,
            &[
                "deadline -1 (",
                "shards \"many\" (",
                "ann:***@db/shop\" (FUNK_UPSTREAM): ",
                "`stat`",
                "`upstream`",
            ],
        );
        let malformed = run(&scratch, command, &[], &format!("state = {url}"));
        malformed.fails(2, &["line 1"]);
        let flag = run(
            &scratch,
            &format!("{command} --upstream {url}"),
            &[],
            REQUIRED,
        );
        flag.fails(2, &["--upstream"]);
        for ran in [invalid, malformed, flag] {
            assert!(!ran.err.contains("s3cret"), "{ran:?}");
        }
        run(&scratch, command, &[], "key = 'path:1'").fails(2, &["required", "--upstream"]);
        run(
            &scratch,
            command,
            &[("FUNK_WRAP_ID", "cookie:id")],
            REQUIRED,
        )
        .fails(2, &["is not a key"]);
    }
    let shown = settings(run(
        &scratch,
        &format!("config check --json --ready /?db={url}"),
        &[],
        REQUIRED,
    ));
    assert_eq!(shown["ready"][0], "/?db=postgres://ann:***@db/shop");
}

#[test]
fn a_proxy_runs_without_flags_beside_the_variables_of_kubernetes() {
    let (scratch, program) = (Scratch::new("proxy-without-flags"), Program::start("p1"));
    let path = scratch.join("proxy.toml");
    std::fs::write(
        &path,
        format!("{REQUIRED}listen = '127.0.0.1:0'\njson = true"),
    )
    .unwrap();
    let environment = format!(
        "env FUNK_CONFIG={path} FUNK_UPSTREAM=http://{} FUNK_SERVICE_HOST=10.0.0.1 FUNK_SERVICE_PORT_HTTP=80 \
         FUNK_PORT=tcp://10.0.0.1:80 FUNK_HTTP_PORT_80_TCP_ADDR=10.0.0.1 FUNK_BACKEND=1",
        program.addr
    );
    let mut node = scratch.start(&environment.split(' ').collect::<Vec<_>>(), &["proxy"]);
    let (_, body) = ask(&node.address("serves_http"), "GET /carts/ann");
    assert!(body.starts_with("p1"), "{body}");
    node.logs(&["is not a setting", "FUNK_BACKEND"]);
    assert_eq!(node.log().matches("is not a setting").count(), 1);
}

#[test]
fn the_check_rejects_what_a_start_rejects() {
    let scratch = Scratch::new("proxy-check-like-start");
    let missing = scratch.join("missing/file");
    let local = "http://127.0.0.1:3000";
    for (upstream, flags, reason) in [
        (local, "--state logs", "--state"),
        (local, "--state postgress://app@127.0.0.1/shop", "--state"),
        (
            local,
            "--state postgres://app@127.0.0.1/shop?sslrootcert=FILE",
            "sslrootcert",
        ),
        (
            local,
            "--state log --state-url-file FILE",
            "--state-url-file",
        ),
        (local, "--http-cert FILE --http-key FILE", "--http-cert"),
        (local, "--access-log FILE", "--access-log"),
        (local, "--upstream-ca FILE", "https://"),
        (
            "https://127.0.0.1:3000",
            "--upstream-ca FILE",
            "--upstream-ca",
        ),
        (
            "http://192.0.2.1:3000",
            "--state log",
            "no address of this machine",
        ),
    ] {
        let (flags, file) = (
            flags.replace("FILE", &missing),
            REQUIRED.replace(local, upstream),
        );
        for command in ["proxy", "config check"] {
            run(
                &scratch,
                &format!("{command} --in-memory {flags}"),
                &[],
                &file,
            )
            .fails(2, &[reason]);
        }
    }
    let log = scratch.join("access.log");
    let valid = format!(
        "config check --in-memory --state postgres://app@127.0.0.1:1/shop --access-log {log}"
    );
    run(&scratch, &valid, &[], REQUIRED).succeeds();
    assert!(!std::path::Path::new(&log).exists());
}

#[test]
fn a_proxy_with_state_needs_a_place_for_it_and_discovers_only_on_request() {
    let scratch = Scratch::new("proxy-state-defaults");
    for command in ["proxy", "config check"] {
        let run = |variables| {
            run(
                &scratch,
                &format!("{command} --state log"),
                variables,
                REQUIRED,
            )
        };
        run(&[]).fails(2, &["--data-dir", "--in-memory"]);
        run(&[("FUNK_IN_MEMORY", "true"), ("FUNK_DATADIR", "data")])
            .fails(2, &["FUNK_DATADIR", "rename it to FUNK_DATA_DIR"]);
    }
    for (flags, discovers) in [
        ("", "true"),
        (" --discover=false", "false"),
        (" --state log --in-memory", "false"),
        (" --state log --in-memory --discover", "true"),
    ] {
        let shown = settings(run(
            &scratch,
            &format!("config check --json{flags}"),
            &[],
            REQUIRED,
        ));
        assert_eq!(shown["discover"][0], discovers, "{flags}");
    }
}
