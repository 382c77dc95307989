//! The policy for tests that need something this machine lacks.

use std::io::Write;

/// Reports that the calling test cannot run without `requirement`. The caller then returns.
///
/// `requirement` is one word, such as `netns`, by which `FUNK_WAIVE` (a comma-separated list) can name it.
///
/// # Panics
///
/// With `CI=true`, unless the requirement is waived: a check must not pass without checking.
pub fn skip(requirement: &str, why: &str) {
    let variable = |name| std::env::var(name).unwrap_or_default();
    assert!(
        may_skip(requirement, &variable("CI"), &variable("FUNK_WAIVE")),
        "this test needs {requirement}: {why}. Provide it, or waive it with FUNK_WAIVE={requirement}"
    );
    // Unlike `eprintln!`, this is not captured when the test passes. One write, so that other output cannot split the line.
    let line = format!("SKIPPED ({requirement}), nothing was tested: {why}\n");
    let _ = std::io::stderr().write_all(line.as_bytes());
}

fn may_skip(requirement: &str, ci: &str, waived: &str) -> bool {
    ci != "true" || waived.split(',').any(|name| name == requirement)
}

#[test]
fn ci_allows_only_waived_skips() {
    assert!(may_skip("netns", "", ""));
    assert!(may_skip("netns", "true", "ipv6,netns"));
    assert!(!may_skip("netns", "true", ""));
    assert!(!may_skip("net", "true", "ipv6,netns"));
}
