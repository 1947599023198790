//! Runs the CLIs of earlier releases against the current daemons. `make test-upgrade` builds them.

use crate::released::{FIRST_RELEASE, RELEASES, check_release, fixtures_dir, run_script};

fn released_cli(release: &str) -> String {
    let berth = fixtures_dir().join(format!("../../.deps/released/{release}/berth"));
    let hint = "hint: `make test-upgrade` builds it";
    assert!(berth.is_file(), "{} is missing. {hint}", berth.display());
    berth.display().to_string()
}

#[test]
fn released_clis_work_with_current_daemons() {
    for release in RELEASES {
        check_release(release, &["client", &released_cli(release)]);
    }
}

#[test]
fn first_release_cli_works_with_current_daemons() {
    run_script("first.py", &[], &[&released_cli(FIRST_RELEASE)]);
}
