//! What people install: Debian packages and a Python wheel with the programs inside.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};

use crate::steps::must_succeed;
use crate::{layering, tools};

/// Crates, and the program of each.
const PROGRAMS: [(&str, &str); 5] = [
    ("berth-cli", "berth"),
    ("berth-scheduler", "berth-scheduler"),
    ("berth-agent", "berth-agent"),
    // They travel with the command line, which calls them.
    ("berth-sim", "berth-sim"),
    ("berth-train", "berth-train"),
];
/// What selects each Debian package.
const PACKAGED: [&[&str]; 4] = [
    &["-p", "berth-agent"],
    &["-p", "berth-scheduler"],
    &["-p", "berth-cli"],
    &["-p", "berth-cli", "--variant", "slurm"],
];
/// Cargo's profile for what is installed.
const PROFILE: &str = "dist";
/// Says which versions of the system's libraries a wheel needs, so that pip refuses it where they are older. It calls the other one.
const WHEEL_TOOLS: [&str; 2] = ["auditwheel==6.8.2", "patchelf==0.19.3.0"];

/// Builds the programs, packs them in both ways and prints how large they are.
pub(crate) fn all() -> anyhow::Result<()> {
    let deb = tools::DEB.ensure()?;
    let mut build = tools::cargo();
    build.args(["build", "--locked", "--bins", "--profile", PROFILE]);
    build.args(PROGRAMS.iter().flat_map(|(krate, _)| ["-p", krate]));
    must_succeed(build)?;
    let target = tools::target_dir()?;
    for package in PACKAGED {
        let mut command = Command::new(&deb);
        command.current_dir(layering::root());
        command.args(["deb", "--no-build", "--locked"]);
        command.args(["--profile", PROFILE]).args(package);
        must_succeed(command)?;
    }
    let programs = target.join(PROFILE);
    let wheels = target.join("wheels");
    // A wheel of an earlier version would lie beside this one's.
    let _ = std::fs::remove_dir_all(&wheels);
    wheel(&programs, &wheels)?;
    println!("{}", only_file(&wheels)?.display());
    let mut sum = 0;
    for (_, name) in PROGRAMS {
        let bytes = std::fs::metadata(programs.join(name))?.len();
        println!("{name:<16} {:>5.1} MB", megabytes(bytes));
        sum += bytes;
    }
    println!("{:<16} {:>5.1} MB", "together", megabytes(sum));
    Ok(())
}

/// Makes the wheel of the Python package with the programs of a folder inside.
pub(crate) fn wheel(programs: &Path, out: &Path) -> anyhow::Result<()> {
    let python = environment()?;
    let scratch = out.join("unaudited");
    let mut build = Command::new(&python);
    build
        .args(["-m", "pip", "wheel", "--quiet", "--no-deps"])
        .args(["--disable-pip-version-check", "--wheel-dir"])
        .arg(&scratch)
        .arg(layering::root().join("sdk/python"))
        .env("BERTH_PROGRAMS", programs);
    must_succeed(build)?;
    let mut audit = Command::new(&python);
    audit
        .args(["-m", "auditwheel", "repair", "--wheel-dir"])
        .arg(out)
        .arg(only_file(&scratch)?);
    // patchelf lies beside this Python.
    let folder = python.parent().context("a program lies in a folder")?;
    audit.env("PATH", tools::path_with(folder)?);
    quiet(audit)?;
    std::fs::remove_dir_all(&scratch)?;
    Ok(())
}

/// A Python with the tools, made once.
fn environment() -> anyhow::Result<PathBuf> {
    let home = layering::root().join(".deps/wheel");
    let python = home.join("bin/python");
    let stamp = home.join(WHEEL_TOOLS.join(","));
    if stamp.exists() {
        return Ok(python);
    }
    let system = std::env::var_os("PYTHON").unwrap_or_else(|| "python3".into());
    let mut make = Command::new(system);
    make.args(["-m", "venv", "--clear"]).arg(&home);
    must_succeed(make)?;
    let mut install = Command::new(&python);
    install
        .args(["-m", "pip", "install", "--quiet"])
        .arg("--disable-pip-version-check")
        .args(WHEEL_TOOLS);
    must_succeed(install)?;
    std::fs::write(stamp, "")?;
    Ok(python)
}

fn only_file(folder: &Path) -> anyhow::Result<PathBuf> {
    let mut files = std::fs::read_dir(folder)?;
    let first = files.next().context("there is no wheel")??;
    Ok(first.path())
}

/// Runs a program that talks much and shows what it said only if it fails.
fn quiet(mut command: Command) -> anyhow::Result<()> {
    let output = command.output().context("cannot start auditwheel")?;
    if !output.status.success() {
        bail!("{}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

fn megabytes(bytes: u64) -> f64 {
    #[allow(clippy::cast_precision_loss)] // for people
    let bytes = bytes as f64;
    bytes / 1e6
}
