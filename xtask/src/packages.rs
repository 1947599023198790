//! Builds the release artefacts: Debian packages, and a Python wheel that bundles the binaries.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};

use crate::steps::must_succeed;
use crate::{layering, tools};

/// Crate name and binary name.
const BINARIES: [(&str, &str); 5] = [
    ("berth-cli", "berth"),
    ("berth-scheduler", "berth-scheduler"),
    ("berth-agent", "berth-agent"),
    // Shipped with the CLI, which invokes them.
    ("berth-sim", "berth-sim"),
    ("berth-train", "berth-train"),
];
/// The `cargo deb` arguments that select each package.
const DEB_PACKAGE_ARGS: [&[&str]; 4] = [
    &["-p", "berth-agent"],
    &["-p", "berth-scheduler"],
    &["-p", "berth-cli"],
    &["-p", "berth-cli", "--variant", "slurm"],
];
/// Cargo profile of the packaged binaries.
const PROFILE: &str = "dist";
/// auditwheel tags a wheel with the system library versions it needs, so that pip refuses it on older systems. It calls
/// patchelf.
const WHEEL_TOOLS: [&str; 2] = ["auditwheel==6.8.2", "patchelf==0.19.3.0"];

/// Builds the binaries, the Debian packages and the wheel, and prints the binaries' sizes.
pub(crate) fn build_all() -> anyhow::Result<()> {
    let cargo_deb = tools::DEB.ensure_installed()?;
    let mut build = tools::cargo();
    build.args(["build", "--locked", "--bins", "--profile", PROFILE]);
    build.args(BINARIES.iter().flat_map(|(krate, _)| ["-p", krate]));
    must_succeed(build)?;

    let target = tools::target_dir()?;
    for package in DEB_PACKAGE_ARGS {
        let mut command = Command::new(&cargo_deb);
        command.current_dir(layering::root());
        command.args(["deb", "--no-build", "--locked"]);
        command.args(["--profile", PROFILE]).args(package);
        must_succeed(command)?;
    }

    let bin_dir = target.join(PROFILE);
    let wheels = target.join("wheels");
    // Remove wheels of earlier versions.
    let _ = std::fs::remove_dir_all(&wheels);
    build_wheel(&bin_dir, &wheels)?;
    println!("{}", find_wheel(&wheels)?.display());

    let mut total_bytes = 0;
    for (_, name) in BINARIES {
        let bytes = std::fs::metadata(bin_dir.join(name))?.len();
        println!("{name:<16} {:>5.1} MB", megabytes(bytes));
        total_bytes += bytes;
    }
    println!("{:<16} {:>5.1} MB", "together", megabytes(total_bytes));
    Ok(())
}

/// Builds the Python SDK's wheel, bundling the binaries in `bin_dir`.
pub(crate) fn build_wheel(bin_dir: &Path, out: &Path) -> anyhow::Result<()> {
    let python = ensure_venv()?;
    let scratch = out.join("unaudited");
    let mut build = Command::new(&python);
    build
        .args(["-m", "pip", "wheel", "--quiet", "--no-deps"])
        .args(["--disable-pip-version-check", "--wheel-dir"])
        .arg(&scratch)
        .arg(layering::root().join("sdk/python"))
        .env("BERTH_PROGRAMS", bin_dir);
    must_succeed(build)?;

    let mut audit = Command::new(&python);
    audit
        .args(["-m", "auditwheel", "repair", "--wheel-dir"])
        .arg(out)
        .arg(find_wheel(&scratch)?);
    // patchelf is in the virtual environment's `bin` directory.
    let dir = python.parent().context("the program is not in a folder")?;
    audit.env("PATH", tools::path_with_prefix(dir)?);
    run_quietly(audit)?;
    std::fs::remove_dir_all(&scratch)?;
    Ok(())
}

/// Creates a virtual environment with `WHEEL_TOOLS` on first use, and returns its interpreter.
fn ensure_venv() -> anyhow::Result<PathBuf> {
    let venv = layering::root().join(".deps/wheel");
    let python = venv.join("bin/python");
    // The stamp's name includes the versions, so changing one recreates the environment.
    let stamp = venv.join(WHEEL_TOOLS.join(","));
    if stamp.exists() {
        return Ok(python);
    }
    let system_python = std::env::var_os("PYTHON").unwrap_or_else(|| "python3".into());
    let mut create_venv = Command::new(system_python);
    create_venv.args(["-m", "venv", "--clear"]).arg(&venv);
    must_succeed(create_venv)?;
    let mut install = Command::new(&python);
    install
        .args(["-m", "pip", "install", "--quiet"])
        .arg("--disable-pip-version-check")
        .args(WHEEL_TOOLS);
    must_succeed(install)?;
    std::fs::write(stamp, "")?;
    Ok(python)
}

/// Returns the wheel in `dir`, which must contain nothing else.
fn find_wheel(dir: &Path) -> anyhow::Result<PathBuf> {
    let mut files = std::fs::read_dir(dir)?;
    let first = files.next().context("there is no wheel")??;
    Ok(first.path())
}

/// Runs a command, and shows its standard error only if it fails.
fn run_quietly(mut command: Command) -> anyhow::Result<()> {
    let output = command.output().context("cannot start auditwheel")?;
    if !output.status.success() {
        bail!("{}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}
