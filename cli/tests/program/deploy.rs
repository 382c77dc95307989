//! The files under `deploy/` start nodes with arguments that there are, and give them the time that they need to stop.
//! `.ci/full total-loss` runs the manifests and their commands.

use funk::Timing;

use crate::common::Scratch;

const KUBERNETES: &str = include_str!("../../../deploy/kubernetes.yaml");
const SIDECAR: &str = include_str!("../../../deploy/kubernetes-proxy.yaml");
const DEPLOYMENT: &str = include_str!("../../../deploy/kubernetes-deployment.yaml");
const RECOVERY: &str = include_str!("../../../deploy/kubernetes-recover.yaml");
const BACKUP: &str = include_str!("../../../deploy/kubernetes-backup.yaml");
const INIT: &str = include_str!("../../../deploy/kubernetes-init.yaml");
const RESTORE: &str = include_str!("../../../deploy/kubernetes-restore.yaml");
const RESTORE_BACKUP: &str = include_str!("../../../deploy/kubernetes-restore-backup.yaml");
const DRILL: &str = include_str!("../../../deploy/kubernetes-drill.yaml");
const SYSTEMD: &str = include_str!("../../../deploy/funk.service");

/// Fails if one of the arguments is unknown or has an impossible value: they are read before the help is asked for.
fn are_taken(arguments: &[&str]) {
    assert!(arguments.len() > 2, "{arguments:?}");
    let scratch = Scratch::new(&format!("deploy-{}-{}", arguments[0], arguments.len()));
    let ran = scratch.funk(&[arguments, &["--help"]].concat());
    let usage = format!("Usage: funk {}", arguments[0]);
    assert!(ran.out.contains(&usage), "{ran:?}");
    ran.succeeds();
}

/// The subcommand, followed by the flags in a manifest.
fn arguments_in<'a>(manifest: &'a str, subcommand: &'a str) -> Vec<&'a str> {
    let items = manifest
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- "));
    let arguments = items.filter(|item| *item == subcommand || item.starts_with("--"));
    let arguments = arguments.map(|argument| match argument {
        "--name=$(POD_NAME)" => "--name=funk-0",
        "--state-owner=$(NAMESPACE)/$(OWNER)" => "--state-owner=default/3f9c",
        argument => argument,
    });
    arguments.collect()
}

#[test]
fn kubernetes_starts_nodes_with_arguments_that_they_take() {
    are_taken(&arguments_in(KUBERNETES, "node"));
}

#[test]
fn kubernetes_starts_the_sidecar_with_arguments_that_it_takes() {
    // The Deployment gets its store from a Secret.
    let database = "--state=postgres://shop@127.0.0.1/shop";
    for (manifest, store) in [(SIDECAR, None), (DEPLOYMENT, Some(database))] {
        let mut arguments = arguments_in(manifest, "proxy");
        arguments.extend(store);
        assert!(arguments.contains(&"--data-dir=/data/node"));
        are_taken(&arguments);
        // Unlike the help, this notices a missing flag. It would also look for the files and resolve the seeds, as `.ci/full deploy` does.
        let is_local = |flag: &&str| {
            !["=/", "--listen=", "--join="]
                .iter()
                .any(|part| flag.contains(part))
        };
        let mut check = vec!["config", "check", "--join=127.0.0.1:7401", "--key=none"];
        check.push("--data-dir=node");
        check.extend(arguments[1..].iter().copied().filter(is_local));
        Scratch::new("deploy-sidecar").funk(&check).succeeds();
    }
}

#[test]
fn the_scheduled_backup_has_valid_arguments_and_finds_the_nodes() {
    let mut arguments = arguments_in(BACKUP, "backup");
    let nodes = arguments[1].strip_prefix("--connect=").unwrap();
    assert!(SIDECAR.contains(&format!("--join={nodes}\n")));
    arguments.insert(0, "state");
    are_taken(&arguments);
}

#[test]
fn the_archivers_have_valid_arguments_and_find_the_nodes() {
    let manifest = include_str!("../../../deploy/kubernetes-archive.yaml");
    let mut arguments = arguments_in(manifest, "archive");
    let nodes = arguments[1].strip_prefix("--connect=").unwrap();
    assert!(SIDECAR.contains(&format!("--join={nodes}\n")));
    arguments.insert(0, "state");
    are_taken(&arguments);

    let unit = include_str!("../../../deploy/funk-archive.service")
        .replace("${ARCHIVE}", "s3://bucket/shop")
        .replace("${CONNECT}", nodes);
    let mut lines = unit.lines();
    let command = lines.find_map(|line| line.strip_prefix("ExecStart=/usr/bin/env funk "));
    are_taken(&Vec::from_iter(command.unwrap().split(' ')));
}

#[test]
fn a_recovery_has_valid_arguments() {
    are_taken(&arguments_in(RECOVERY, "recover"));
}

#[test]
fn the_jobs_for_an_empty_cluster_run_once_and_replace_nothing() {
    for (manifest, subcommand, takes_over) in [
        (INIT, "init", false),
        (RESTORE, "restore", true),
        (RESTORE_BACKUP, "restore", true),
        (DRILL, "restore", false),
    ] {
        let lines = settings(manifest);
        assert!(lines.contains(&"kind: Job") && lines.contains(&"restartPolicy: Never"));
        let mut arguments = arguments_in(manifest, subcommand);
        assert!(arguments.contains(&"--connect=shop-nodes:7401"));
        assert!(!arguments.contains(&"--replace"));
        assert_eq!(arguments.contains(&"--take-over"), takes_over);
        arguments.insert(0, "state");
        are_taken(&arguments);
    }
}

/// The lines of a file without their indentation, apart from its comments.
fn settings(file: &str) -> Vec<&str> {
    let lines = file.lines().map(str::trim);
    lines.filter(|line| !line.starts_with('#')).collect()
}

#[test]
fn empty_proxies_await_a_restore() {
    for manifest in [SIDECAR, DEPLOYMENT] {
        assert!(arguments_in(manifest, "proxy").contains(&"--await-restore"));
        // After a recovery, the other pods are then too few to form a second cluster.
        assert_eq!(
            numbers(manifest, "- --bootstrap-expect="),
            numbers(manifest, "replicas: ")
        );
    }
}

#[test]
fn empty_nodes_form_a_cluster_only_at_the_first_installation() {
    for file in [KUBERNETES, SYSTEMD] {
        let text = settings(file).concat().to_lowercase().replace('_', "-");
        assert!(text.contains("--join") && !text.contains("bootstrap-expect"));
    }
    let mut words = SYSTEMD.split_whitespace();
    words.find(|word| *word == "FUNK_BOOTSTRAP_EXPECT=3");
    assert_eq!(words.next(), Some(">"));
    let (file, unit) = (words.next().unwrap(), settings(SYSTEMD));
    for line in [
        format!("EnvironmentFile=-{file}"),
        format!("ExecStartPost=+/bin/rm -f {file}"),
        // With any other type, the file would be gone before the cluster has formed.
        "Type=notify".to_owned(),
    ] {
        assert!(unit.contains(&line.as_str()), "{line}");
    }
}

/// The numbers in the lines that begin with `start`, in their order.
fn numbers(manifest: &str, start: &str) -> Vec<u64> {
    let lines = manifest.lines();
    let found = lines.filter_map(|line| line.trim().strip_prefix(start));
    found.map(|number| number.parse().unwrap()).collect()
}

#[test]
fn kubernetes_sizes_disks_and_memory_as_the_manual_says() {
    let manual = include_str!("../../../docs/operating/production.md");
    assert!(manual.contains("1 GiB of memory, and a disk of twice the store's size plus 2 GiB"));
    // The first is the request, and a second the limit.
    let gib = |manifest: &str, start| numbers(&manifest.replace("Gi\n", "\n"), start);
    let store = numbers(SIDECAR, "- --state-limit=")[0].div_ceil(1 << 10);
    let disk = 2 * store + 2;
    assert!(manual.contains(&format!(
        "volumes of {disk} GiB, which is enough for {store} GiB"
    )));
    for manifest in [KUBERNETES, SIDECAR] {
        assert_eq!(gib(manifest, "storage: "), [disk]);
    }
    assert!(gib(BACKUP, "storage: ")[0] >= 2 * store);
    for manifest in [KUBERNETES, SIDECAR, DEPLOYMENT, RECOVERY] {
        assert!(matches!(gib(manifest, "memory: ")[..], [1, limit] if limit >= 1));
    }
}

#[test]
fn kubernetes_lets_a_leaving_node_vote_until_a_dead_voter_is_removed() {
    for manifest in [KUBERNETES, SIDECAR, DEPLOYMENT] {
        let pause = numbers(manifest, "seconds: ")[0];
        let shutdown = numbers(manifest, "- --shutdown-timeout=")[0];
        let grace = numbers(manifest, "terminationGracePeriodSeconds: ")[0];
        // It waits for the leader for three quarters of its timeout.
        assert!(Timing::auto().stale_after.as_secs() < shutdown * 3 / 4);
        assert!(pause + shutdown < grace);
    }
}

#[test]
fn kubernetes_keeps_the_program_running_until_its_shards_have_moved() {
    for manifest in [SIDECAR, DEPLOYMENT] {
        let [proxy, program] = numbers(manifest, "seconds: ")[..] else {
            panic!("each container sleeps before it stops");
        };
        let prepare = numbers(manifest, "- --prepare-timeout=")[0];
        assert!(proxy + prepare + Timing::auto().drain_timeout.as_secs() < program);
    }
}

/// The arguments that the unit's shell passes to `funk` on a machine with this host name, and with `FUNK_NAME` set to `name`.
#[cfg(unix)]
fn arguments_of_unit(host: &str, name: &str) -> String {
    let unit = SYSTEMD.replace("\\\n", " ");
    let command = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart=/bin/sh -c '"));
    let (script, words) = command.unwrap().split_once('\'').unwrap();
    let words = words
        .replace("/usr/local/bin/funk", "echo")
        .replace("${JOIN}", "n1.example:7401,n2.example:7401");
    let output = std::process::Command::new("/bin/sh")
        .args(["-c", &script.replace("%l", host).replace("$$", "$")])
        .args(words.split_whitespace())
        .env("FUNK_NAME", name)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[cfg(unix)]
#[test]
fn systemd_starts_nodes_with_arguments_that_they_take() {
    let arguments = arguments_of_unit("Web_DB-01", "");
    assert!(arguments.ends_with(" --name web-db-01\n"), "{arguments}");
    are_taken(&arguments.split_whitespace().collect::<Vec<_>>());
    assert!(arguments_of_unit("Web", "n1").ends_with(" --name n1\n"));
}
