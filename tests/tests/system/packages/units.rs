//! Checks the packaged units with systemd's own tools, and on a machine that boots systemd.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

use berth_tests::binaries::TestBinaries;

use super::pack::{build_package, repo_root, run_ok};
use crate::service::unit_path;

const NO_SYSTEMD: &str = "systemd's tools are missing. hint: apt-get install systemd";

#[test]
fn units_pass_systemd_verify() {
    let binaries = TestBinaries::find().unwrap();
    let dir = tempfile::tempdir().unwrap();
    for (name, binary) in [
        ("berth-agent", &binaries.agent),
        ("berth-scheduler", &binaries.scheduler),
        ("berth-agent-shutdown", &binaries.agent),
        ("berth-gateway", &binaries.berth),
        ("berth-ui", &binaries.berth),
    ] {
        let file = format!("{name}.service");
        let text = std::fs::read_to_string(unit_path(&file)).unwrap();
        let installed = format!("/usr/bin/{}", binary.file_name().unwrap().display());
        assert!(text.contains(&installed));
        // `systemd-analyze` checks that the binary exists.
        let copy = dir.path().join(&file);
        std::fs::write(&copy, text.replace(&installed, binary.to_str().unwrap())).unwrap();
        let verify = Command::new("systemd-analyze")
            .arg("verify")
            .arg(&copy)
            .output()
            .expect(NO_SYSTEMD);
        let stderr = String::from_utf8_lossy(&verify.stderr);
        // Warnings do not change the exit code, but they name the file.
        assert!(
            verify.status.success() && !stderr.contains(&file),
            "{stderr}"
        );
    }
}

#[test]
fn units_meet_hardening_thresholds() {
    // Exposure scores, in tenths. The agent's is high because every job would inherit its restrictions.
    for (file, max_exposure) in [
        // One tenth is for `setpriority`, by which reads, background passes and training yield to Raft.
        ("berth-scheduler.service", 16),
        ("berth-gateway.service", 20),
        ("berth-ui.service", 20),
        ("berth-agent.service", 95),
    ] {
        let output = Command::new("systemd-analyze")
            .args(["security", "--offline=yes", "--no-pager"])
            .arg(format!("--threshold={max_exposure}"))
            .arg(unit_path(file))
            .output()
            .expect(NO_SYSTEMD);
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{file}\n{report}");
    }
}

/// In a packaged installation, root creates the certificate authority but the master runs as another user.
#[test]
fn master_can_read_ca_key_created_by_root() {
    const BERTH_UID: u32 = 4_242;
    assert!(
        rustix::process::geteuid().is_root(),
        "this test must run as root"
    );
    let binaries = TestBinaries::find().unwrap();
    let root = tempfile::tempdir().unwrap();
    let etc = root.path().join("etc");
    let tls = etc.join("berth/tls");
    let init = Command::new(&binaries.berth).arg("init").arg(&tls).output();
    assert!(init.unwrap().status.success());
    // Simulate a copy made with restrictive permissions.
    let private = std::fs::Permissions::from_mode(0o600);
    std::fs::set_permissions(tls.join("ca.pem"), private).unwrap();
    let passwd = format!("berth:x:{BERTH_UID}:{BERTH_UID}::/:/x\n");
    std::fs::write(etc.join("passwd"), passwd).unwrap();
    let group = format!("root:x:0:\nberth:x:{BERTH_UID}:\n");
    std::fs::write(etc.join("group"), group).unwrap();

    let tmpfiles = Command::new("systemd-tmpfiles")
        .arg("--create")
        .arg(format!("--root={}", root.path().display()))
        .arg(unit_path("../debian/berth-scheduler/tmpfiles.conf"))
        .output()
        .expect(NO_SYSTEMD);
    let stderr = String::from_utf8_lossy(&tmpfiles.stderr);
    assert!(tmpfiles.status.success(), "{stderr}");

    let mode = |path: &Path| std::fs::metadata(path).unwrap().mode() & 0o777;
    let ownership = |path: &Path| {
        let meta = std::fs::metadata(path).unwrap();
        (meta.uid(), meta.gid(), mode(path))
    };
    // The master's user can reach the key and the certificate, but not the admin's credentials.
    assert_eq!(mode(&etc.join("berth")) & 0o055, 0o055, "{stderr}");
    assert_eq!(ownership(&tls), (0, BERTH_UID, 0o710));
    assert_eq!(
        ownership(&tls.join("ca-key.pem")),
        (BERTH_UID, BERTH_UID, 0o600)
    );
    assert_eq!(mode(&tls.join("ca.pem")), 0o644);
    assert_eq!(ownership(&tls.join("admin")), (0, 0, 0o700));
}

mod cgroup_v2 {
    use super::*;

    #[test]
    fn every_way_into_a_job_has_the_same_sandbox() {
        let files = tempfile::tempdir().unwrap();
        for krate in ["berth-agent", "berth-scheduler", "berth-cli"] {
            build_package(krate, files.path());
        }
        let scripts = repo_root().join("tests/systemd");
        let mut copy = Command::new("cp");
        copy.args(["sandbox.py", "sandbox_program.py"].map(|name| scripts.join(name)));
        run_ok(
            copy.arg(berth_fake_nvml::library_path().unwrap())
                .arg(files.path()),
        );
        let mut machine = Command::new(scripts.join("machine"));
        let output = machine
            .arg(files.path())
            .arg(scripts.join("sandbox"))
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success() && text.contains("\nOK\n"), "{text}");
    }

    #[test]
    fn work_survives_gateway_restarts_and_ten_reboots() {
        let files = tempfile::tempdir().unwrap();
        for krate in ["berth-agent", "berth-scheduler", "berth-cli"] {
            build_package(krate, files.path());
        }
        let python = files.path().join("python");
        std::fs::create_dir(&python).unwrap();
        let sdk = repo_root().join("sdk/python/berth");
        run_ok(Command::new("cp").arg("-r").arg(sdk).arg(python));
        let scripts = repo_root().join("tests/systemd");
        for (script, expected) in [("gateway", "no call failed"), ("reboots", "none twice")] {
            let mut machine = Command::new(scripts.join("machine"));
            let command = machine.arg(files.path()).arg(scripts.join(script));
            let output = command.output().unwrap();
            let text =
                String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            assert!(output.status.success() && text.contains(expected), "{text}");
        }
    }
}
