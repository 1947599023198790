//! Each way to install Berth gives a machine a working `berth up`: installed outside the checkout, a job runs.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::pack::{built, install, package, repository, run};

const PROGRAMS: [&str; 5] = [
    "berth",
    "berth-agent",
    "berth-scheduler",
    "berth-sim",
    "berth-train",
];

/// A cluster of installed programs, ended when dropped.
struct Cluster {
    bin: PathBuf,
    dir: PathBuf,
}

impl Cluster {
    /// `berth` as a user with these programs alone would call it.
    fn berth(&self, args: &[&str]) -> Command {
        let mut command = Command::new(self.bin.join("berth"));
        let path = format!("{}:/usr/bin:/bin", self.bin.display());
        command.env_clear().env("PATH", path).env("HOME", &self.dir);
        command.env("BERTH_DIR", self.dir.join("cluster"));
        command.args(args).current_dir(&self.dir);
        command
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = self.berth(&["down"]).output();
    }
}

/// The programs of `bin` start a cluster that runs a job.
fn a_job_runs(bin: &Path, dir: &Path) {
    let (bin, dir) = (bin.to_owned(), dir.to_owned());
    let cluster = Cluster { bin, dir };
    let place = cluster.dir.join("cluster");
    run(cluster
        .berth(&["up", "--masters", "1", "--agents", "1", "--dir"])
        .arg(&place));
    let told = run(&mut cluster.berth(&["run", "--", "echo", "it runs"]));
    assert_eq!(String::from_utf8(told.stdout).unwrap(), "it runs\n");
}

#[test]
fn debian_packages() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("root");
    std::fs::create_dir(&root).unwrap();
    for krate in ["berth-cli", "berth-scheduler", "berth-agent"] {
        install(&package(krate, dir.path()), &root);
    }
    a_job_runs(&root.join("usr/bin"), dir.path());
}

#[test]
fn a_python_wheel() {
    let dir = tempfile::tempdir().unwrap();
    let (programs, wheels) = (dir.path().join("programs"), dir.path().join("wheels"));
    std::fs::create_dir(&programs).unwrap();
    for name in PROGRAMS {
        // Without what only a debugger reads it is packed sooner.
        run(Command::new("strip")
            .arg("-o")
            .arg(programs.join(name))
            .arg(built().join(name)));
    }
    run(Command::new(built().join("xtask"))
        .current_dir(repository())
        .args(["wheel", "--programs"])
        .arg(&programs)
        .arg("--out")
        .arg(&wheels));
    let wheel = std::fs::read_dir(&wheels).unwrap().next().unwrap().unwrap();
    let name = wheel.file_name().into_string().unwrap();
    // For every Python, and for machines whose C library is new enough.
    assert!(name.contains("-py3-none-manylinux_2_"), "{name}");
    let home = dir.path().join("venv");
    run(Command::new("python3").args(["-m", "venv"]).arg(&home));
    run(Command::new(home.join("bin/python"))
        .args(["-m", "pip", "install", "--no-index"])
        .arg(wheel.path()));
    let told = run(Command::new(home.join("bin/python"))
        .current_dir(dir.path())
        .args(["-c", "import berth; print(berth.Client)"]));
    assert!(told.stdout.starts_with(b"<class 'berth."));
    a_job_runs(&home.join("bin"), dir.path());
}

mod from_git {
    use super::*;

    #[test]
    fn cargo_install_from_git() {
        let dir = tempfile::tempdir().unwrap();
        // What is being worked on, committed or not.
        let source = dir.path().join("source");
        let files = run(Command::new("git").current_dir(repository()).args([
            "ls-files",
            "--cached",
            "--others",
            "--exclude-standard",
        ]));
        for file in String::from_utf8(files.stdout).unwrap().lines() {
            let (from, to) = (repository().join(file), source.join(file));
            if from.is_file() {
                std::fs::create_dir_all(to.parent().unwrap()).unwrap();
                std::fs::copy(from, to).unwrap();
            }
        }
        let git = |args: &[&str]| {
            run(Command::new("git")
                .current_dir(&source)
                .args(["-c", "user.name=test", "-c", "user.email=test@localhost"])
                .args(args));
        };
        git(&["init", "--quiet"]);
        git(&["add", "--all"]);
        git(&["commit", "--quiet", "--message", "What is here"]);
        let root = dir.path().join("root");
        run(Command::new("cargo")
            .current_dir(dir.path())
            // Not where the tests' own programs lie: cargo takes those that it installs away. Kept, so that the next time is short.
            .env("CARGO_TARGET_DIR", built().with_file_name("installed"))
            .args(["install", "--locked", "--profile", "quick", "--root"])
            .arg(&root)
            .arg("--git")
            .arg(format!("file://{}", source.display()))
            .args(["berth-cli", "berth-scheduler", "berth-agent"]));
        a_job_runs(&root.join("bin"), dir.path());
    }
}
