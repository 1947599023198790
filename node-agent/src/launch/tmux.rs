//! Gives a task's interactive sessions their own tmux server. The account's would open windows in another job, or
//! outside of any.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

use crate::keeper::orphans::TASK_DIR_VARIABLE;

const DIR_VARIABLE: &str = "TMUX_TMPDIR";
const DEFAULT_DIR: &str = "/tmp";
/// Leaves room for `/tmux-UID/default` in a socket's address.
const MAX_DIR_BYTES: usize = 83;

type Env = BTreeMap<String, String>;

/// For a session that this process starts, which must be inside the task.
pub(crate) fn isolate(env: &mut Env) {
    let Ok(task_dir) = std::env::var(TASK_DIR_VARIABLE) else {
        return;
    };
    let dir = running_server_dir(Path::new("/proc"), &task_dir)
        .unwrap_or_else(|| socket_dir(Path::new(DEFAULT_DIR), &task_dir));
    set_dir(env, dir);
}

/// For a task's own container, whose variables are fixed before the task starts. Does no I/O.
pub(super) fn isolate_container(env: &mut Env) {
    if let Some(dir) = env.get(TASK_DIR_VARIABLE).cloned()
        && dir.len() <= MAX_DIR_BYTES
    {
        set_dir(env, dir);
    }
}

fn set_dir(env: &mut Env, dir: String) {
    // These name the submitter's server, and take precedence.
    env.remove("TMUX");
    env.remove("TMUX_PANE");
    env.insert(DIR_VARIABLE.to_owned(), dir);
}

/// Finds a server inside the task, so that sessions can attach to one that the job's command has started.
fn running_server_dir(proc_dir: &Path, task_dir: &str) -> Option<String> {
    let uid = rustix::process::geteuid().as_raw();
    for process in fs::read_dir(proc_dir).ok()?.flatten() {
        let read = |name: &str| fs::read(process.path().join(name)).unwrap_or_default();
        let is_own = process.metadata().is_ok_and(|found| found.uid() == uid);
        if !is_own || read("comm") != b"tmux: server\n" {
            continue;
        }
        let environ = String::from_utf8_lossy(&read("environ")).into_owned();
        let env: BTreeMap<&str, &str> = environ
            .split('\0')
            .filter_map(|entry| entry.split_once('='))
            .collect();
        if env.get(TASK_DIR_VARIABLE) == Some(&task_dir) {
            return Some(
                env.get(DIR_VARIABLE)
                    .copied()
                    .unwrap_or(DEFAULT_DIR)
                    .to_owned(),
            );
        }
    }
    None
}

/// tmux resolves links, so a long task directory needs a real substitute.
fn socket_dir(tmp_dir: &Path, task_dir: &str) -> String {
    if task_dir.len() <= MAX_DIR_BYTES {
        return task_dir.to_owned();
    }
    let uid = rustix::process::geteuid().as_raw();
    let mut hasher = DefaultHasher::new();
    task_dir.hash(&mut hasher);
    let dir = tmp_dir.join(format!("berth-tmux-{uid}-{:x}", hasher.finish()));
    // An earlier session may have made it.
    let _ = DirBuilder::new().mode(0o700).create(&dir);
    if fs::symlink_metadata(&dir).is_ok_and(|found| found.is_dir() && found.uid() == uid) {
        return dir.display().to_string();
    }
    // tmux then fails, rather than leave the job.
    task_dir.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_task_directories_get_substitutes_of_their_own() {
        let tmp = tempfile::tempdir().unwrap();
        let dir_of = |rank: u32| socket_dir(tmp.path(), &format!("/{rank:090}"));
        let first = dir_of(0);
        assert!(Path::new(&first).is_dir());
        assert_eq!(dir_of(0), first);
        assert_ne!(dir_of(1), first);
        assert_eq!(socket_dir(tmp.path(), "/short"), "/short");
    }

    #[test]
    fn running_server_counts_only_for_its_task() {
        let root = tempfile::tempdir().unwrap();
        let process = root.path().join("7");
        fs::create_dir(&process).unwrap();
        fs::write(process.join("comm"), "tmux: server\n").unwrap();
        fs::write(process.join("environ"), "A=b\0BERTH_TASK_DIR=/t/10\0").unwrap();
        assert_eq!(running_server_dir(root.path(), "/t/10").unwrap(), "/tmp");
        assert_eq!(running_server_dir(root.path(), "/t/1"), None);
    }
}
