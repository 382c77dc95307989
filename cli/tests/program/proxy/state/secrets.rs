//! Secrets in keys, errors and URLs reach only operators and the node's log (rule E41).

use super::puppet::{Handler, Puppet, send};
use crate::common::{HANG, Scratch, free, until};

/// Each planted secret contains this.
const MARK: &str = "s3cret";

fn fail(mut handler: Handler) {
    let response = "HTTP/1.0 500 X\r\nContent-Type: text/plain\r\n\r\ns3cret-error";
    handler.peer.write(response);
}

/// Starts a timer, two messages and a job.
fn plant(proxy: &Puppet) {
    let mut client = send(&proxy.http, "POST /c/s3cret-key", "", b"");
    let mut handler = loop {
        let handler = proxy.requests.recv_timeout(HANG).unwrap();
        match handler.request.header("funk-caller") {
            Some("client") => break handler,
            _ => fail(handler),
        }
    };
    for (method, path, body) in [
        ("PUT", "", "s3cret-value"),
        ("PUT", "/timers/s3cret-timer?after=0", ""),
        ("POST", "/send?key=s3cret-receiver", "s3cret-message"),
        ("POST", "/send?key=s3cret-receiver", "s3cret-message"),
        ("PUT", "/jobs/s3cret-job", ""),
    ] {
        let response = handler.begin(method, path, body.as_bytes()).read();
        assert!(response.status() < 300, "{path}: {}", response.text());
    }
    handler.respond(200, "");
    client.read().is(200, "");
}

#[test]
fn e41_no_page_or_command_shows_a_secret_without_an_operators_certificate() {
    let scratch = Scratch::new("state-secrets");
    let [web] = free();
    // A key from the path is not known to be secret, like any key of a Rust program. So only the list of busy keys may show it.
    let arguments = format!(
        "--state log --feed 1 --timer /timer --inbox /inbox --job /job --node-http {web} --node-http-host test \
         --tag ep.db=redis://ann:s3cret-password@db"
    );
    let proxy = Puppet::with_readers(&scratch, &arguments, r#"{"readers":[{"name":"search"}]}"#);
    plant(&proxy);
    let get = |path: &str| send(&web, &format!("GET {path}"), "", b"");
    let fail_and_read = || {
        proxy.requests.try_iter().for_each(fail);
        get("/status").read().text() + &get("/metrics").read().text()
    };
    let expected = [
        "`funk state timers` lists them with their errors; one of the kind proxy has failed",
        "`funk state messages` lists them with their errors; one of the kind proxy has failed",
        "`funk state jobs` lists them with their errors; one of the kind proxy has failed",
        r#"\"search\" fails, and `funk state feed` has its error"#,
        r#"funk_entities_backlog{node="n1",work="messages"} 2"#,
        r#"condition="jobs-failing"} 1"#,
        "redis://...@db",
    ];
    until(fail_and_read, |text| {
        expected.iter().all(|part| text.contains(part))
    });

    let run = |command: &str| {
        proxy.requests.try_iter().for_each(fail);
        let command = format!("{command} --connect {}", proxy.node.addr);
        scratch.funk(&Vec::from_iter(command.split(' '))).succeeds()
    };
    let pages = "/status /metrics /livez /readyz /settledz /console".split(' ');
    let mut shown = Vec::from_iter(pages.map(|path| get(path).read().text()));
    // The page without a login has counts for each kind, and none of the operator's views.
    let top = || get("/console/top").read().text();
    shown.push(until(top, |top| top.contains(r#""kind":"proxy""#)));
    for view in [
        "keys",
        "jobs?list=active",
        "inboxes",
        "entity?kind=proxy&key=s3cret-key",
    ] {
        for folder in ["/api", "/console", "/console/api"] {
            assert_eq!(get(&format!("{folder}/{view}")).read().status(), 404);
        }
    }
    let mut console = get("/console/live");
    let event = || console.read_to("}\n").unwrap();
    shown.push(until(event, |event| event.contains("jobs fail")));
    shown.extend(
        [
            "status",
            "status --json --all",
            "ctl diag --out -",
            "ctl nodes",
            "ctl endpoints",
            "ctl shards",
            "ctl history",
            "ctl orders",
        ]
        .map(run),
    );
    for text in shown {
        assert!(!text.contains(MARK), "{text}");
    }

    for (command, subject) in [
        ("state timers", "proxy s3cret-key \"s3cret-timer\""),
        ("state messages", "proxy s3cret-receiver"),
        ("state jobs", "proxy s3cret-key \"s3cret-job\""),
        ("state feed", "handler search"),
    ] {
        until(
            || run(command),
            |text| text.contains(subject) && text.contains("s3cret-error"),
        );
    }
    proxy.node.logs(&["s3cret-error"]);
    assert!(!proxy.node.log().contains("s3cret-password"));
}

#[test]
fn no_command_prints_the_password_of_a_url() {
    let scratch = Scratch::new("state-passwords");
    for url in [
        "x://ann:s3cret@db/a",
        "x:/ann:s3cret@db",
        "x://db?password=s3cret",
    ] {
        for command in [
            "URL",
            "status --connect URL",
            "state list cart --connect 127.0.0.1:1 --tls URL",
            "state archive URL --list",
            "inspect --data-dir URL",
            "node --join URL",
            "proxy --upstream URL",
            "config check --tag ep.db=URL",
        ] {
            let ran = scratch.funk(&Vec::from_iter(command.replace("URL", url).split(' ')));
            let text = ran.out + &ran.err;
            assert!(
                !text.is_empty() && !text.contains(MARK),
                "{command}: {text}"
            );
        }
    }
}
