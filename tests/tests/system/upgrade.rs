//! The test of `make test-upgrade`, which builds the command lines of earlier releases.

use crate::released::{RELEASES, check, here, run};

fn berth_of(release: &str) -> String {
    let berth = here().join(format!("../../.deps/released/{release}/berth"));
    let hint = "hint: `make test-upgrade` builds it";
    assert!(berth.is_file(), "{} is missing. {hint}", berth.display());
    berth.display().to_string()
}

#[test]
fn the_released_command_line_works_with_todays_masters_and_agents() {
    for release in RELEASES {
        check(release, &["client", &berth_of(release)]);
    }
}

#[test]
fn the_command_line_of_the_first_release_works_too() {
    run("first.py", &[], &[&berth_of("1d2f392")]);
}
