//! The node's C library in a step's image, so that `berth` starts the step's tasks whatever library the image has, if any.

use std::path::Path;
use std::process::Command;

use berth_types::Mount;
use berth_types::slurm_job::TASKS_COMMAND;

use super::setup::BERTH_INSIDE;

fn dir() -> String {
    format!("{BERTH_INSIDE}-lib")
}

/// Named like what it runs, by which signals find a step's tasks.
fn loader() -> String {
    format!("{}/{TASKS_COMMAND}", dir())
}

/// The loader of a program and its libraries; none if it is static.
pub(super) fn mounts(program: &Path) -> Vec<Mount> {
    let mut ldd = Command::new(program);
    let listed = ldd.env_clear().env("LD_TRACE_LOADED_OBJECTS", "1").output();
    let listed = listed.map(|own| own.stdout).unwrap_or_default();
    let mount = |line: &str| {
        let (source, target) = match Vec::from_iter(line.split_whitespace())[..] {
            [name, "=>", file, _] => (file, format!("{}/{name}", dir())),
            [file, _] => (file, loader()),
            _ => return None,
        };
        Some(Mount {
            source: source.starts_with('/').then(|| source.to_owned())?,
            target,
            read_only: true,
        })
    };
    Vec::from_iter(String::from_utf8_lossy(&listed).lines().filter_map(mount))
}

/// `command` by the node's loader, if that is among the mounts and it is what starts tasks.
pub(crate) fn command(command: Vec<String>, mounts: &[Mount], path: &str) -> Vec<String> {
    if command != [TASKS_COMMAND] || mounts.iter().all(|own| own.target != loader()) {
        return command;
    }
    // Slurm's commands come first, and the loader searches no `PATH`.
    let first = path.split(':').next().unwrap_or_default();
    let program = format!("{first}/{TASKS_COMMAND}");
    vec![loader(), "--library-path".to_owned(), dir(), program]
}
