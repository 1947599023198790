//! The Python hooks and the client library, which are built into the agent and unpacked for its tasks.
//!
//! A task imports these files for as long as it runs, also across an upgrade. So each content has a directory of its own.

use std::io;
use std::path::Path;
use std::sync::LazyLock;

use berth_types::job_inputs::hex;
use sha2::{Digest, Sha256};

macro_rules! modules {
    ($($directory:literal { $($name:literal)* })*) => {
        &[$($((
            concat!($directory, "/", $name, ".py"),
            include_str!(concat!("../../../sdk/", $directory, "/", $name, ".py")),
        )),*),*]
    };
}

const FILES: &[(&str, &str)] = modules! {
    "python/berth" {
        "__init__" "agreement" "calling" "channel" "checkpoint" "client" "command" "compression"
        "elastic" "env_process" "executor" "figures" "group" "gym" "imports" "job" "membership"
        "pace" "packing" "preamble" "replicas" "results" "sampling" "stacks" "task" "timeline"
        "vote"
    }
    "hooks" {
        "berth_become" "berth_preload" "berth_program" "berth_proxy" "berth_standby"
        "berth_supervisor" "sitecustomize"
    }
    "hooks/berth_hooks" {
        "__init__" "after" "auto_requeue" "connection" "gradients" "hook" "launching" "needs"
        "old_python" "reporter" "single_worker" "spawned_ranks"
    }
    "hooks/berth_hooks/checkpoints" {
        "__init__" "activity" "aside" "formats" "gather" "history" "journal" "listings" "names"
        "ownership" "pairing" "parts" "pattern" "peers" "recovery" "registrar" "relay" "restore"
        "resume" "resume_filter" "saves" "scan" "shards" "snapshot" "supervisor" "write_hooks"
        "writes"
    }
    "hooks/berth_hooks/pytorch" {
        "__init__" "loader_speed" "observer" "rank_monitor" "step_timer" "steps" "timing"
    }
    "hooks/berth_hooks/trainers" {
        "__init__" "accelerate" "lightning" "loss" "position" "position_accelerate"
        "position_lightning" "requests" "transformers"
    }
};
/// A link, and its target.
const CLIENT_LINK: (&str, &str) = ("hooks/berth_hooks/client", "../../python/berth");

/// The name of the directory that this agent unpacks into.
pub(crate) static CONTENT_NAME: LazyLock<String> = LazyLock::new(|| content_name(FILES));

fn content_name(files: &[(&str, &str)]) -> String {
    let mut hash = Sha256::new();
    for (name, text) in files {
        hash.update([name, "\0", text, "\0"].concat());
    }
    hex(&hash.finalize()[..6])
}

/// Writes the files that are missing or damaged.
pub(crate) fn unpack(directory: &Path) -> io::Result<()> {
    for (name, text) in FILES {
        let file = directory.join(name);
        if std::fs::read_to_string(&file).is_ok_and(|existing| existing == *text) {
            continue;
        }
        if let Some(parent) = file.parent() {
            std::fs::create_dir_all(parent)?;
        }
        // Replace atomically, since tasks may be reading the file.
        let temp = file.with_extension("new");
        std::fs::write(&temp, text)?;
        std::fs::rename(&temp, &file)?;
    }
    let (link, target) = (directory.join(CLIENT_LINK.0), CLIENT_LINK.1);
    if !link.is_symlink() {
        std::os::unix::fs::symlink(target, link)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::DataLayout;

    #[test]
    fn unpacked_files_are_those_of_the_sources() {
        let dir = tempfile::tempdir().unwrap();
        unpack(dir.path()).unwrap();
        let sdk = Path::new(env!("CARGO_MANIFEST_DIR")).join("../sdk");
        for part in ["hooks", "python/berth"] {
            let mut diff = std::process::Command::new("diff");
            diff.args(["-rq", "--no-dereference"]);
            for name in ["__pycache__", "tests", "bench", "v1", "py.typed"] {
                diff.args(["-x", name]);
            }
            let output = diff.args([sdk.join(part), dir.path().join(part)]).output();
            let output = output.unwrap();
            assert!(output.status.success(), "{output:?}");
        }
    }

    #[test]
    fn upgrade_leaves_the_files_of_running_tasks_alone() {
        let dir = tempfile::tempdir().unwrap();
        let ours = DataLayout::new(dir.path()).python_dir();
        let (name, _) = FILES[0];
        let changed = [&[(name, "# another release")], &FILES[1..]].concat();
        let earlier = ours.with_file_name(content_name(&changed));
        // Release 0.6.0 unpacked into the parent.
        let in_use = [earlier.join(name), ours.with_file_name("berth/task.py")];
        for file in &in_use {
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "# another release").unwrap();
        }
        unpack(&ours).unwrap();
        for file in in_use {
            assert_eq!(std::fs::read_to_string(file).unwrap(), "# another release");
        }
    }
}
