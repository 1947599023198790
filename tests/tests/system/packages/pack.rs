//! What tests of packages share: making them of what was built, and unpacking them.

use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// Where the programs lie that were built with this test.
pub(crate) fn built() -> PathBuf {
    let own = std::env::current_exe().unwrap();
    // TARGET/PROFILE/deps/THIS
    own.parent().and_then(Path::parent).unwrap().to_owned()
}

pub(crate) fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .canonicalize()
        .unwrap()
}

pub(crate) fn run(command: &mut Command) -> Output {
    let output = command.stdin(Stdio::null()).output();
    let output = output.unwrap_or_else(|e| panic!("{command:?} does not start: {e}"));
    let told = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {told}");
    output
}

/// Puts a crate's package into `out`. It is made once for a run, and by one test at a time: cargo-deb strips in one fixed folder.
pub(crate) fn package(krate: &str, out: &Path) -> PathBuf {
    let made = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{krate}.deb"));
    let stamp = made.with_extension("run");
    let lock = File::create(made.with_extension("lock")).unwrap();
    lock.lock().unwrap();
    let this_run = std::env::var("NEXTEST_RUN_ID").unwrap_or(std::process::id().to_string());
    if !std::fs::read_to_string(&stamp).is_ok_and(|run| run == this_run) {
        make(krate, &made);
        std::fs::write(stamp, this_run).unwrap();
    }
    let file = out.join(made.file_name().unwrap());
    std::fs::copy(made, &file).unwrap();
    file
}

/// Of the programs that lie beside this test's directory.
fn make(krate: &str, file: &Path) {
    let profile_dir = built();
    let profile = match profile_dir.file_name().unwrap().to_str().unwrap() {
        "debug" => "dev",
        other => other,
    };
    let tools = repository().join(".deps/tools/bin");
    let mut path = OsString::from(tools);
    path.push(":");
    path.push(std::env::var_os("PATH").unwrap_or_default());
    let found = Command::new("cargo")
        .env("PATH", &path)
        .args(["deb", "--version"])
        .output();
    let there = found.is_ok_and(|output| output.status.success());
    assert!(
        there,
        "cargo-deb is missing. hint: `cargo xtask tools` installs it"
    );
    run(Command::new("cargo")
        .current_dir(repository())
        .env("PATH", &path)
        .env("CARGO_TARGET_DIR", profile_dir.parent().unwrap())
        .args([
            "deb",
            "--no-build",
            "--fast",
            "--locked",
            "--offline",
            "--profile",
            profile,
        ])
        .args(match krate {
            "berth-slurm" => vec!["-p", "berth-cli", "--variant", "slurm"],
            _ => vec!["-p", krate],
        })
        .arg("--output")
        .arg(file));
}

/// Unpacks a package as an installation would.
pub(crate) fn install(deb: &Path, root: &Path) {
    run(Command::new("dpkg-deb").arg("--extract").arg(deb).arg(root));
}
