//! The test of `make test-upgrade`, which builds the command lines of earlier releases.

use crate::released::{RELEASES, check, here};

#[test]
fn the_released_command_line_works_with_todays_masters_and_agents() {
    for release in RELEASES {
        let berth = here().join(format!("../../.deps/released/{release}/quick/berth"));
        let hint = "hint: `make test-upgrade` builds it";
        assert!(berth.is_file(), "{} is missing. {hint}", berth.display());
        check(release, &["client", berth.to_str().unwrap()]);
    }
}
