//! The web UI in Chromium. The tests are in `ui/web/tests`.

use berth_tests::examples;

use crate::script::{command, passes, search_path};

fn run_node_test(file: &str) {
    let sign_in_bin = examples::install_environment("sign-in")
        .unwrap()
        .join("bin");
    passes(
        command("node", "../ui/web")
            .env(
                "PATH",
                format!("{}:{}", sign_in_bin.display(), search_path()),
            )
            .args(["--test", "--test-reporter=spec", file]),
    );
}

#[test]
fn views() {
    run_node_test("tests/page.test.js");
}

#[test]
fn team() {
    run_node_test("tests/team.test.js");
}

#[test]
fn demo() {
    run_node_test("tests/demo.test.js");
}
