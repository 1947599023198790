//! Mounts the node's C library into a step's image, so that `berth` can start the step's tasks whichever C library the
//! image has, if any.

use std::path::Path;
use std::process::Command;

use berth_host::subprocess::Subprocess;
use berth_types::BindMount;
use berth_types::slurm_job::TASKS_COMMAND;

use super::setup::CONTAINER_BIN_DIR;

fn library_dir() -> String {
    format!("{CONTAINER_BIN_DIR}-lib")
}

/// The loader is named after the program that it runs, because signal delivery finds a step's tasks by that name.
fn loader_path() -> String {
    format!("{}/{TASKS_COMMAND}", library_dir())
}

/// Mounts for a program's dynamic loader and libraries; empty if it is statically linked.
pub(super) fn library_mounts(program: &Path) -> Vec<BindMount> {
    // With this variable, the loader lists the libraries instead of running the program.
    let mut ldd = Command::new(program);
    ldd.env_clear().env("LD_TRACE_LOADED_OBJECTS", "1");
    // Before 2.34, glibc loads these to look up accounts and hosts, and cannot use the image's.
    ldd.env("LD_PRELOAD", "libnss_files.so.2 libnss_dns.so.2");
    let listing = Subprocess::CAPTURE.run_blocking(ldd);
    let listing = listing.map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&listing)
        .lines()
        .filter_map(mount_for_line)
        .collect()
}

/// Adds the mounts with which the agent's binary runs in any image, and returns the command that starts it there.
pub(crate) fn mount_agent(program: &Path, mounts: &mut Vec<BindMount>) -> Vec<String> {
    let target = format!("{CONTAINER_BIN_DIR}/berth-agent");
    mounts.push(BindMount {
        source: program.display().to_string(),
        target: target.clone(),
        read_only: true,
    });
    if cfg!(target_feature = "crt-static") {
        return vec![target];
    }
    // Under this name, signals that are meant for the job's programs pass it by.
    let loader = format!("{}/berth-agent", library_dir());
    for mut mount in library_mounts(program) {
        if mount.target == loader_path() {
            mount.target.clone_from(&loader);
        }
        mounts.push(mount);
    }
    vec![loader, "--library-path".to_owned(), library_dir(), target]
}

/// Parses a line in the format of `ldd`: `NAME => FILE (ADDRESS)` for a library, or `FILE (ADDRESS)` for the loader.
fn mount_for_line(line: &str) -> Option<BindMount> {
    let (source, target) = match line.split_whitespace().collect::<Vec<_>>()[..] {
        [name, "=>", file, _] => (file, format!("{}/{name}", library_dir())),
        [file, _] => (file, loader_path()),
        _ => return None,
    };
    // The vDSO and missing libraries are listed without a path.
    source.starts_with('/').then(|| BindMount {
        source: source.to_owned(),
        target,
        read_only: true,
    })
}

/// Rewrites the step's task launcher to run through the node's loader, if that is mounted. Other commands are returned
/// unchanged.
pub(crate) fn with_host_loader(
    command: Vec<String>,
    mounts: &[BindMount],
    search_path: &str,
) -> Vec<String> {
    if command != [TASKS_COMMAND] || mounts.iter().all(|mount| mount.target != loader_path()) {
        return command;
    }
    // The loader does not search `PATH`. The Slurm commands are in its first directory.
    let commands_dir = search_path.split(':').next().unwrap_or_default();
    let program = format!("{commands_dir}/{TASKS_COMMAND}");
    vec![
        loader_path(),
        "--library-path".to_owned(),
        library_dir(),
        program,
    ]
}
