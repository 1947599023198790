//! Debian packages of what was built: made, installed into an empty root, and started from there.

use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::pack::{install, package, repository, run};

/// How long anything may take before a test fails.
const DEADLINE: Duration = Duration::from_secs(120);

fn field(deb: &Path, name: &str) -> String {
    let output = run(Command::new("dpkg-deb").arg("--field").arg(deb).arg(name));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Everything of a package's control part by name.
fn control(deb: &Path, out: &Path, name: &str) -> String {
    let dir = out.join("control");
    run(Command::new("dpkg-deb").arg("--control").arg(deb).arg(&dir));
    let text = std::fs::read_to_string(dir.join(name)).unwrap();
    std::fs::remove_dir_all(dir).unwrap();
    text
}

/// No script starts or enables anything: not one of them says so.
fn starts_nothing(deb: &Path, out: &Path) {
    for script in ["postinst", "prerm", "postrm"] {
        let text = control(deb, out, script);
        let commands: Vec<&str> = text
            .lines()
            .filter(|l| !l.trim_start().starts_with('#'))
            .collect();
        for word in [
            "systemctl start",
            "systemctl enable",
            "systemctl restart",
            "invoke-rc.d",
            "deb-systemd",
        ] {
            // Advice in quotes is not a command.
            let said = |line: &&&str| line.contains(word) && !line.trim_start().starts_with("echo");
            assert!(!commands.iter().any(|line| said(&line)), "{script}: {word}");
        }
        assert!(
            run(Command::new("sh").args(["-n", "-c", &text]))
                .status
                .success()
        );
    }
}

/// Starts an installed daemon and waits until it says that it is ready; then it is asked to end.
fn starts(program: &Path, config: &Path, dir: &Path) {
    let path = dir.join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    let log = std::fs::File::create(dir.join("log")).unwrap();
    let mut child = Command::new(program)
        .arg("--config")
        .arg(config)
        .env("NOTIFY_SOCKET", &path)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .process_group(0)
        .spawn()
        .unwrap();
    let mut words = [0; 4_096];
    let heard = socket.recv(&mut words);
    let told = || std::fs::read_to_string(dir.join("log")).unwrap_or_default();
    let pid = rustix::process::Pid::from_child(&child);
    let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
    let ended = child.wait().unwrap();
    assert!(
        heard.is_ok_and(|n| words[..n].starts_with(b"READY=1")),
        "{}",
        told()
    );
    assert!(ended.success(), "{}", told());
}

/// The file as installed, with its directories and ports where a test may have them.
fn moved(installed: &Path, to: &Path, changes: &[(&str, &str)]) {
    let mut text = std::fs::read_to_string(installed).unwrap();
    for (from, to) in changes {
        assert!(
            text.contains(from),
            "{from} is not in {}",
            installed.display()
        );
        text = text.replace(from, to);
    }
    std::fs::write(to, text).unwrap();
}

fn free_port() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().port().to_string()
}

#[test]
fn the_agents_package_installs_and_its_agent_starts() {
    let dir = tempfile::tempdir().unwrap();
    let (root, data) = (dir.path().join("root"), dir.path().join("data"));
    std::fs::create_dir(&root).unwrap();
    let deb = package("berth-agent", dir.path());
    assert_eq!(field(&deb, "Package"), "berth-agent");
    assert_eq!(
        field(&deb, "Version").split('-').next(),
        Some(env!("CARGO_PKG_VERSION"))
    );
    assert_eq!(
        control(&deb, dir.path(), "conffiles").trim(),
        "/etc/berth/agent.toml"
    );
    // `berth join` lets a node in.
    assert_eq!(field(&deb, "Recommends"), "systemd, berth");
    starts_nothing(&deb, dir.path());
    install(&deb, &root);
    assert!(
        root.join("usr/lib/systemd/system/berth-agent.service")
            .is_file()
    );
    let program = root.join("usr/bin/berth-agent");
    let config = dir.path().join("agent.toml");
    let port = free_port();
    moved(
        &root.join("etc/berth/agent.toml"),
        &config,
        &[
            ("/var/lib/berth-agent", data.to_str().unwrap()),
            ("7600", &port),
            ("gpus = \"auto\"", "metrics = \"off\""),
        ],
    );
    run(Command::new(&program)
        .args(["--check", "--config"])
        .arg(root.join("etc/berth/agent.toml")));
    starts(&program, &config, dir.path());
    run(Command::new(&program)
        .args(["keeper-stop", "--dir"])
        .arg(&data));
}

/// Settings of systemd that keep a service from devices, some of them only in older versions.
#[test]
fn the_agents_unit_hides_no_gpu() {
    let file = repository().join("deploy/systemd/berth-agent.service");
    let unit = std::fs::read_to_string(file).unwrap();
    for setting in [
        "PrivateDevices",
        "DevicePolicy",
        "DeviceAllow",
        "ProtectClock",
    ] {
        let sets = |line: &str| line.starts_with(&format!("{setting}="));
        assert!(!unit.lines().any(sets), "{setting} hides GPUs");
    }
}

#[test]
fn the_agents_unit_waits_for_what_tasks_need_and_leaves_them_alone() {
    let read = |name| std::fs::read_to_string(repository().join("deploy/systemd").join(name));
    let unit = read("berth-agent.service").unwrap();
    let after = unit.lines().filter_map(|line| line.strip_prefix("After="));
    let after: Vec<&str> = after.flat_map(str::split_whitespace).collect();
    for needed in [
        "nss-user-lookup.target",
        "remote-fs.target",
        "nvidia-fabricmanager.service",
    ] {
        assert!(after.contains(&needed), "{needed}");
    }
    assert!(unit.contains("\nLimitCORE=0:") && !unit.contains("\nProtectKernelLogs"));
    assert!(
        read("logind.conf")
            .unwrap()
            .contains("[Login]\nRemoveIPC=no")
    );
}

#[test]
fn the_masters_package_installs_and_its_master_starts() {
    let dir = tempfile::tempdir().unwrap();
    let (root, data) = (dir.path().join("root"), dir.path().join("data"));
    std::fs::create_dir(&root).unwrap();
    let deb = package("berth-scheduler", dir.path());
    assert_eq!(
        control(&deb, dir.path(), "conffiles").trim(),
        "/etc/berth/scheduler.toml"
    );
    starts_nothing(&deb, dir.path());
    install(&deb, &root);
    for file in [
        "usr/lib/systemd/system/berth-scheduler.service",
        "usr/lib/sysusers.d/berth-scheduler.conf",
        "usr/lib/tmpfiles.d/berth-scheduler.conf",
    ] {
        assert!(root.join(file).is_file(), "{file}");
    }
    let program = root.join("usr/bin/berth-scheduler");
    let config = dir.path().join("scheduler.toml");
    let port = free_port();
    moved(
        &root.join("etc/berth/scheduler.toml"),
        &config,
        &[
            ("/var/lib/berth-scheduler", data.to_str().unwrap()),
            ("7600", &port),
        ],
    );
    run(Command::new(&program)
        .args(["--check", "--config"])
        .arg(root.join("etc/berth/scheduler.toml")));
    starts(&program, &config, dir.path());
}

#[test]
fn the_command_lines_package_has_its_programs() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("root");
    std::fs::create_dir(&root).unwrap();
    let deb = package("berth-cli", dir.path());
    assert_eq!(field(&deb, "Package"), "berth");
    install(&deb, &root);
    for name in ["berth", "berth-sim", "berth-train"] {
        let told = run(Command::new(root.join("usr/bin").join(name)).arg("--version"));
        let told = String::from_utf8(told.stdout).unwrap();
        assert!(told.contains(env!("CARGO_PKG_VERSION")), "{told}");
    }
}

/// The scenarios of `tests/people`: all packages are installed into a root of their own, where people with real accounts use them.
fn people(is_wanted: impl Fn(&str) -> bool) {
    let files = std::fs::read_dir(repository().join("tests/people")).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let modules = names.filter_map(|name| Some(name.strip_suffix(".py")?.to_owned()));
    let modules = modules.filter(|name| name.starts_with("test_") && is_wanted(name));
    run(Command::new("unshare").args(["--mount", "--net", "--pid", "--fork", "true"]));
    let dir = tempfile::tempdir().unwrap();
    for krate in ["berth-cli", "berth-slurm", "berth-scheduler", "berth-agent"] {
        package(krate, dir.path());
    }
    std::fs::copy(
        berth_fake_nvml::library().unwrap(),
        dir.path().join("libberth_fake_nvml.so"),
    )
    .unwrap();
    run(Command::new("python3")
        .arg(repository().join("tests/people/run.py"))
        .arg(dir.path())
        .args(modules));
}

mod namespaces {
    use super::*;

    #[test]
    fn people_share_an_installed_cluster() {
        people(|module| module != "test_launchers");
    }
}

mod long {
    use super::*;

    mod namespaces {
        use super::*;

        #[test]
        fn people_launch_on_hosts_of_their_own() {
            people(|module| module == "test_launchers");
        }
    }
}
