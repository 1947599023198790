//! Runs tests that are written in other languages.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use berth_tests::binaries::Programs;

/// Berth's binaries come first. The stand-in for NVML is in `deps`.
pub(crate) fn search_path() -> String {
    let programs = Programs::find().unwrap();
    let built = programs.berth.parent().unwrap().display();
    format!("{built}:{}:{built}/deps", std::env::var("PATH").unwrap())
}

/// `dir` is the working directory, relative to `tests`.
pub(crate) fn command(program: impl AsRef<OsStr>, dir: &str) -> Command {
    let mut command = Command::new(program);
    command
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(dir))
        .env("PATH", search_path())
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env_remove("BERTH_ADDR");
    command
}

/// Also fails if unittest found no test.
pub(crate) fn passes(command: &mut Command) {
    let done = command.output().unwrap();
    let output = [done.stdout, done.stderr].concat();
    let output = String::from_utf8_lossy(&output);
    assert!(
        done.status.success() && !output.contains("Ran 0"),
        "{output}"
    );
}
