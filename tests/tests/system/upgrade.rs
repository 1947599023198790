//! The test of `make test-upgrade`, which builds the command line of the last release.

use crate::released::{RELEASE, check, here};

#[test]
fn the_released_command_line_works_with_todays_masters_and_agents() {
    let berth = here().join(format!("../../.deps/released/{RELEASE}/quick/berth"));
    let hint = "hint: `make test-upgrade` builds it";
    assert!(berth.is_file(), "{} is missing. {hint}", berth.display());
    check(&["client", berth.to_str().unwrap()]);
}
