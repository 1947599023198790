//! What systemd's own tools say of the units, and make of them.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

use berth_tests::binaries::Programs;

use super::pack::{package, repository, run};
use crate::service::unit;

const NO_SYSTEMD: &str = "systemd's tools are missing. hint: apt-get install systemd";

#[test]
fn systemd_finds_no_fault_in_the_units() {
    let programs = Programs::find().unwrap();
    let dir = tempfile::tempdir().unwrap();
    for (name, program) in [
        ("berth-agent", &programs.agent),
        ("berth-scheduler", &programs.scheduler),
        ("berth-agent-shutdown", &programs.agent),
        ("berth-gateway", &programs.berth),
        ("berth-ui", &programs.berth),
    ] {
        let file = format!("{name}.service");
        let text = std::fs::read_to_string(unit(&file)).unwrap();
        let installed = format!("/usr/bin/{}", program.file_name().unwrap().display());
        assert!(text.contains(&installed));
        // The program is looked for, so it has to be one that is there.
        let here = dir.path().join(&file);
        std::fs::write(
            &here,
            text.replace(&installed, &program.display().to_string()),
        )
        .unwrap();
        let verify = Command::new("systemd-analyze")
            .arg("verify")
            .arg(&here)
            .output()
            .expect(NO_SYSTEMD);
        let told = String::from_utf8_lossy(&verify.stderr);
        assert!(verify.status.success() && !told.contains(&file), "{told}");
    }
}

#[test]
fn the_units_are_as_hardened_as_they_can_be() {
    // In tenths of systemd's measure. What the agent's unit forbids, every job would be forbidden.
    for (file, most) in [
        // One tenth is for `setpriority`, by which reads, reviews and training yield to Raft.
        ("berth-scheduler.service", 16),
        ("berth-gateway.service", 20),
        ("berth-ui.service", 20),
        ("berth-agent.service", 95),
    ] {
        let checked = Command::new("systemd-analyze")
            .args(["security", "--offline=yes", "--no-pager"])
            .arg(format!("--threshold={most}"))
            .arg(unit(file))
            .output()
            .expect(NO_SYSTEMD);
        let told = String::from_utf8_lossy(&checked.stdout);
        assert!(checked.status.success(), "{file}\n{told}");
    }
}

/// As before a packaged master starts: root has made the authority, and the master is somebody else.
#[test]
fn a_master_may_read_the_key_that_was_made_as_root() {
    const BERTH: u32 = 4_242;
    assert!(
        rustix::process::geteuid().is_root(),
        "only root can hand a key over"
    );
    let programs = Programs::find().unwrap();
    let root = tempfile::tempdir().unwrap();
    let etc = root.path().join("etc");
    let tls = etc.join("berth/tls");
    let init = Command::new(&programs.berth).arg("init").arg(&tls).output();
    assert!(init.unwrap().status.success());
    // As a careful root copies it.
    let private = std::fs::Permissions::from_mode(0o600);
    std::fs::set_permissions(tls.join("ca.pem"), private).unwrap();
    std::fs::write(
        etc.join("passwd"),
        format!("berth:x:{BERTH}:{BERTH}::/:/x\n"),
    )
    .unwrap();
    std::fs::write(etc.join("group"), format!("root:x:0:\nberth:x:{BERTH}:\n")).unwrap();
    let hand_over = Command::new("systemd-tmpfiles")
        .arg("--create")
        .arg(format!("--root={}", root.path().display()))
        .arg(unit("../debian/berth-scheduler/tmpfiles.conf"))
        .output()
        .expect(NO_SYSTEMD);
    let told = String::from_utf8_lossy(&hand_over.stderr);
    assert!(hand_over.status.success(), "{told}");
    let found = |path: &Path| {
        let meta = std::fs::metadata(path).unwrap();
        (meta.uid(), meta.gid(), meta.mode() & 0o777)
    };
    assert_eq!(found(&etc.join("berth")).2 & 0o055, 0o055, "{told}");
    assert_eq!(found(&tls), (0, BERTH, 0o710));
    assert_eq!(found(&tls.join("ca-key.pem")), (BERTH, BERTH, 0o600));
    assert_eq!(found(&tls.join("ca.pem")).2, 0o644);
    assert_eq!(found(&tls.join("admin")), (0, 0, 0o700));
}

mod cgroup_v2 {
    use super::*;

    #[test]
    fn work_survives_gateway_restarts_and_ten_reboots() {
        let files = tempfile::tempdir().unwrap();
        for krate in ["berth-agent", "berth-scheduler", "berth-cli"] {
            package(krate, files.path());
        }
        let python = files.path().join("python");
        std::fs::create_dir(&python).unwrap();
        let sdk = repository().join("sdk/python/berth");
        run(Command::new("cp").arg("-r").arg(sdk).arg(python));
        let scripts = repository().join("tests/systemd");
        for (script, verdict) in [("gateway", "no call failed"), ("reboots", "none twice")] {
            let mut machine = Command::new(scripts.join("machine"));
            let said = machine.arg(files.path()).arg(scripts.join(script));
            let said = said.output().unwrap();
            let told = String::from_utf8_lossy(&[said.stdout, said.stderr].concat()).into_owned();
            assert!(said.status.success() && told.contains(verdict), "{told}");
        }
    }
}
