//! A backup, a copy or a repeated restore harms nothing: rules A11 to A14 of `docs/internals/archive.md`.

use std::fs;
use std::process::Command;

use super::archive::{FLAGS, start_archiver, state_of};
use super::puppet::Puppet;
use crate::common::{Ran, Scratch};

/// Runs the command that standard error has after these words, in a shell.
#[track_caller]
fn follow(scratch: &Scratch, ran: &Ran, words: &str) -> Ran {
    let advice = ran.err.split_once(words).map(|(_, rest)| rest);
    let command = advice.and_then(|advice| advice.split('`').nth(1));
    let command = command.unwrap_or_else(|| panic!("no command follows {words:?}: {ran:?}"));
    shell(scratch, command)
}

fn shell(scratch: &Scratch, command: &str) -> Ran {
    let model = scratch.command(&[]);
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("funk() {{ \"$0\" \"$@\"; }}; {command}")]);
    shell.arg(model.get_program());
    for (name, value) in model.get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }
    shell.env("TMPDIR", scratch.path());
    Ran::from(shell.output().unwrap())
}

#[test]
fn a11_a_backup_replaces_only_its_predecessor() {
    let scratch = Scratch::new("restores-backups");
    let [file, older, notes] = ["shop.backup", "older", "notes"].map(|name| scratch.join(name));
    let lost = Puppet::alone(&scratch, FLAGS);
    let back_up =
        |proxy: &Puppet, words: &str| state_of(&scratch, proxy, &format!("backup {words}"));
    lost.store("ann", "good");
    back_up(&lost, &file).succeeds();
    fs::copy(&file, &older).unwrap();
    lost.store("bob", "good");
    back_up(&lost, &file).succeeds();
    fs::write(&notes, "mine").unwrap();
    back_up(&lost, &notes).fails(1, &["no usable backup", "--replace"]);
    assert_eq!(fs::read(&notes).unwrap(), b"mine");
    back_up(&lost, &format!("{notes} --replace")).succeeds();
    drop(lost);

    let (proxy, good) = (Puppet::alone(&scratch, FLAGS), fs::read(&file).unwrap());
    let state = |words: &str| state_of(&scratch, &proxy, words);
    proxy.store("eve", "stray");
    back_up(&proxy, &file).fails(1, &["another cluster"]);
    let reached = format!("at {}, of the cluster", proxy.node.addr);
    state(&format!("restore {file}")).fails(1, &["of another cluster", &reached, "--replace"]);
    state(&format!("restore {older} --take-over --replace")).succeeds();
    back_up(&proxy, &file).fails(1, &["another cluster"]);
    assert_eq!(fs::read(&file).unwrap(), good);
    state(&format!("restore {file} --take-over --replace")).succeeds();
    back_up(&proxy, &file).succeeds();

    for key in ["ann", "bob"] {
        let (mut client, mut handler) = proxy.call(&format!("POST /c/{key}"), "");
        handler.state("DELETE", "").is(204, "");
        handler.respond(200, "");
        client.read().is(200, "");
    }
    back_up(&proxy, &file).fails(1, &["the new backup has none"]);
    back_up(&proxy, &format!("{file} --replace")).succeeds();
    back_up(&proxy, &file).succeeds();
}

#[test]
fn a12_a_copy_can_be_read_and_fires_no_timer_until_it_is_resumed() {
    let scratch = Scratch::new("restores-copy");
    let (flags, file) = (format!("{FLAGS} --timer /fired"), scratch.join("backup"));
    let original = Puppet::alone(&scratch, &flags);
    original.store("ann", "good");
    original.set_timer("bob", "remind?at=1");
    // The timer is due and has not ended, so every copy has it.
    let _firing = original.next("POST /fired");
    drop(start_archiver(&scratch, &original, 1));
    state_of(&scratch, &original, &format!("backup {file}")).succeeds();

    for source in [&file, "--archive URL"] {
        let copy = Puppet::alone(&scratch, &flags);
        let state = |words: &str| state_of(&scratch, &copy, words);
        copy.value("ann").is(404, "");
        state("restore --archive URL --at latest --only proxy bob").fails(1, &["have timers"]);
        let restored = state(&format!("restore {source}"));
        restored.fails(0, &["this copy is suspended"]);
        assert_eq!(
            state(&format!("backup {file}.copy --replace --json")).json()[0]["suspended"],
            true
        );
        assert_eq!(state("get proxy bob").json()[0]["timers"]["remind"], 1_000);
        assert_eq!(state("export").json().len(), 2);
        copy.value("ann").is(200, "good");
        follow(&scratch, &restored, "this copy is suspended").succeeds();
        let _fired = copy.next("POST /fired");

        copy.store("ann", "later");
        follow(&scratch, &restored, "replaces a lost one").succeeds();
        let repeated = follow(&scratch, &restored, "replaces a lost one");
        assert!(repeated.succeeds().contains("Nothing has changed"));
        copy.value("ann").is(200, "later");
        if source == file {
            fs::copy(&file, format!("{file}.scheduled")).unwrap();
            state(&format!("backup {file}.scheduled")).succeeds();
        } else {
            drop(start_archiver(&scratch, &copy, 2));
        }
    }

    let heir = Puppet::alone(&scratch, &flags);
    heir.value("ann").is(404, "");
    state_of(&scratch, &heir, &format!("restore {file} --take-over")).succeeds();
    let _fired = heir.next("POST /fired");

    // A takeover of a copy also ends its suspension.
    let late = Puppet::alone(&scratch, &flags);
    late.value("ann").is(404, "");
    state_of(&scratch, &late, &format!("restore {file}")).succeeds();
    state_of(&scratch, &late, &format!("restore {file} --take-over")).succeeds();
    late.next("POST /fired");
}

#[test]
fn a13_a_restore_from_a_file_runs_once() {
    let scratch = Scratch::new("restores-file");
    let (proxy, file) = (Puppet::alone(&scratch, FLAGS), scratch.join("it's"));
    let state = |words: &str| state_of(&scratch, &proxy, words);
    let restore = || state(&format!("restore {file} --replace"));
    proxy.store("ann", "saved");
    state(&format!("backup {file}")).succeeds();
    state(&format!("restore {file} --replace --again 7")).fails(1, &["no restore"]);
    restore().succeeds();
    proxy.store("ann", "later");
    let repeated = restore();
    assert!(
        repeated.status == Some(0) && repeated.out.contains("Nothing has changed"),
        "{repeated:?}"
    );
    let link = scratch.join("link");
    fs::hard_link(&file, &link).unwrap();
    assert_eq!(
        state(&format!("restore {link} --json")).json()[0]["repeated"],
        true
    );
    proxy.value("ann").is(200, "later");

    // The confirmation counts once.
    for value in ["saved", "latest"] {
        follow(&scratch, &repeated, "restoring again").succeeds();
        proxy.value("ann").is(200, value);
        proxy.store("ann", "latest");
    }

    state(&format!("backup {file}")).succeeds();
    proxy.store("ann", "after the next backup");
    restore().fails(1, &["other data", "Nothing has changed"]);
    proxy.value("ann").is(200, "after the next backup");
}

#[test]
fn a13_a_takeover_runs_once_although_the_archive_continues() {
    let scratch = Scratch::new("restores-archive");
    let lost = Puppet::alone(&scratch, FLAGS);
    lost.store("ann", "archived");
    drop(start_archiver(&scratch, &lost, 1));
    drop(lost);

    let proxy = Puppet::alone(&scratch, FLAGS);
    proxy.value("ann").is(404, "");
    let restore = || {
        state_of(
            &scratch,
            &proxy,
            "restore --archive URL --take-over --replace --json",
        )
    };
    restore().succeeds();
    proxy.store("bob", "archived too");
    drop(start_archiver(&scratch, &proxy, 2));
    proxy.store("ann", "not archived");
    assert_eq!(restore().json()[0]["repeated"], true);
    proxy.value("ann").is(200, "not archived");
    proxy.store("bob", "not suspended");
}

#[test]
fn some_entities_are_put_back_once_and_the_printed_command_undoes_that() {
    let scratch = Scratch::new("restores-undo");
    let proxy = Puppet::alone(&scratch, FLAGS);
    let state = |words: &str| state_of(&scratch, &proxy, words);
    proxy.store("ann", "old");
    proxy.store("bob", "old");
    let _archiver = start_archiver(&scratch, &proxy, 1);
    let then = state("archive URL --list --json").json().remove(0)["until_ms"].take();
    proxy.store("ann", "new");
    proxy.store("eve", "new");
    let (mut client, mut handler) = proxy.call("POST /c/bob", "");
    handler.state("DELETE", "").is(204, "");
    handler.respond(200, "");
    client.read().is(200, "");

    let restore = || {
        state(&format!(
            "restore --archive URL --at {then} --only proxy --keep-new"
        ))
    };
    let restored = restore();
    proxy.value("bob").is(200, "old");
    follow(&scratch, &restored, "to undo this").succeeds();
    assert!(restore().succeeds().contains("Nothing has changed"));
    proxy.value("ann").is(200, "new");
    proxy.value("bob").is(404, "");
    proxy.value("eve").is(200, "new");

    // The second list has a key that is no valid argument.
    let (url, addr) = (scratch.join("archive"), proxy.node.addr);
    for keys in ["ann", "ann -x"] {
        let restored = shell(
            &scratch,
            &format!(
                "printf '%s\\n' {keys} | funk state restore --archive file://{url} --at {then} --only proxy --keys-from - --connect {addr}"
            ),
        );
        proxy.value("ann").is(200, "old");
        follow(&scratch, &restored, "to undo this");
        proxy.value("ann").is(200, "new");
    }
}

#[test]
fn a14_a_prompt_undo_can_be_undone() {
    let scratch = Scratch::new("restores-prompt");
    let proxy = Puppet::alone(&scratch, FLAGS);
    let state = |words: &str| state_of(&scratch, &proxy, words);
    proxy.store("ann", "old");
    let _archiver = start_archiver(&scratch, &proxy, 1);
    let then = state("archive URL --list --json").json().remove(0)["until_ms"].take();
    proxy.store("ann", "new");
    let restored = state(&format!("restore --archive URL --at {then} --replace"));
    proxy.store("ann", "between");
    let undone = follow(&scratch, &restored, "to undo this");
    proxy.value("ann").is(200, "new");
    follow(&scratch, &undone, "to undo this").succeeds();
    proxy.value("ann").is(200, "between");
}

#[test]
fn init_opens_only_an_empty_store_that_awaits_a_restore() {
    let scratch = Scratch::new("restores-init");
    let proxy = Puppet::alone(&scratch, "--state log --await-restore");
    let init = || state_of(&scratch, &proxy, "init");
    proxy.node.logs(&["funk state restore"]);
    assert!(init().succeeds().contains("now serves"));
    proxy.store("ann", "first");
    assert!(init().succeeds().contains("Nothing has changed"));
    proxy.value("ann").is(200, "first");
}
