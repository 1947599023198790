//! The runbooks for a full disk, new addresses and expired certificates. That for a lost quorum is a scenario.

use std::process::Command;

use berth_fake_host::clock::Dial;
use berth_tests::binaries::Programs;
use berth_tests::ports::Ports;
use berth_tests::process::Daemon;
use berth_tests::scenario::SOON;
use berth_tests::wait;

#[tokio::test]
async fn the_runbooks_repair_a_cluster_under_a_running_job() {
    let (dir, mut ports) = (tempfile::tempdir().unwrap(), Ports::new());
    let programs = Programs::find().unwrap().berth.with_file_name("");
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/runbooks"));
    script.args([(); 2].map(|()| ports.one().unwrap().to_string()));
    script.current_dir(dir.path());
    script.env("PATH", format!("{}:/usr/bin:/bin", programs.display()));
    Dial::new(dir.path()).hold(&mut script).unwrap();
    let mut script = Daemon::start(&mut script, &dir.path().join("output")).unwrap();
    let ended = async || script.ended().ok_or("it still runs".to_owned());
    let ended = wait::until("the script ends", 5 * SOON, ended).await;
    let told = script.output();
    assert!(ended.is_ok() && told.contains("all repaired"), "{told}");
}
