//! What shells and `man` get.

use crate::common::Scratch;

#[test]
fn shells_complete_commands_and_their_arguments() {
    let scratch = Scratch::new("completions");
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let ran = scratch.funk(&["completions", shell]);
        for word in ["uncordon", "bootstrap-expect"] {
            assert!(ran.out.contains(word), "{shell}: {word}");
        }
        ran.succeeds();
    }
}

#[test]
fn each_command_has_a_manual_page_with_its_examples() {
    let scratch = Scratch::new("man");
    let dir = scratch.join("new/man1");
    scratch.funk(&["man", &dir]).succeeds();
    let page = |name: &str| std::fs::read_to_string(format!("{dir}/{name}.1")).unwrap();
    assert!(page("funk").contains("funk\\-node(1)"));
    let node = page("funk-node");
    assert!(node.contains("\\-\\-bootstrap\\-expect") && node.contains("Exit status:"));
    let dev = page("funk-dev");
    assert!(dev.contains("\\-\\-chaos") && !dev.contains("\\-\\-join"));
    page("funk-ca-issue");
    scratch
        .funk(&["man", "/dev/null/man1"])
        .fails(1, &["/dev/null/man1", "cannot be written"]);
}
