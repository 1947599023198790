//! The task manifest: what the agent has set up for a task, in a file beside the task's directory that only the agent can write. Steps, logs and
//! checkpoints go by it, also after a restart of the agent. A task without an account, a setup and input has none.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use berth_types::{Account, Epoch, JobId, TaskKey};
use serde::{Deserialize, Serialize};

use crate::exec_setup::Entry;
use crate::impersonate::{acting, append_to};
use crate::launch::container::Container;
use crate::layout::Layout;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TaskManifest {
    pub(crate) entry: Entry,
    /// Where the task's own output begins in the files of `entry`.
    pub(crate) output_from: [u64; 2],
    /// Where it ends, once the task has.
    pub(crate) output_to: [Option<u64>; 2],
    /// The job that had emptied each of these files last, when the task began.
    pub(crate) emptied_by: [String; 2],
    /// Variables that say where things are. Never a secret.
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) download: Vec<String>,
    pub(crate) container: Option<Container>,
    pub(crate) input: Option<InputStep>,
    /// In a batch job: who gets the signal before the time limit.
    pub(crate) warned: Option<berth_types::Recipients>,
    /// UUIDs of the GPUs that the task of a batch job sees, for steps in images.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) gpus: Vec<String>,
}

/// The step through which a task reads standard input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InputStep {
    pub(crate) id: String,
    /// What an older caller shows: see [`crate::attach::legacy_input`].
    pub(crate) secret: Option<String>,
}

impl TaskManifest {
    /// That of a task; an empty one if it needs none.
    pub(crate) fn of(layout: &Layout, key: TaskKey) -> io::Result<Self> {
        Self::beside(&layout.task_dir(key))
    }

    /// True if one was saved. Most tasks need none.
    pub(crate) fn exists(layout: &Layout, key: TaskKey) -> bool {
        layout.task_dir(key).with_extension("json").exists()
    }

    fn beside(task_dir: &Path) -> io::Result<Self> {
        let is_of_user = || {
            task_dir
                .metadata()
                .is_ok_and(|dir| dir.uid() != rustix::process::getuid().as_raw())
        };
        match std::fs::read(task_dir.with_extension("json")) {
            Ok(text) => Ok(serde_json::from_slice(&text)?),
            Err(error) if error.kind() == ErrorKind::NotFound && !is_of_user() => {
                Ok(Self::default())
            }
            Err(error) => Err(error),
        }
    }

    /// That of any task of an attempt on this node. An error if none of them has left a directory.
    pub(crate) fn of_attempt(layout: &Layout, job: JobId, epoch: Epoch) -> io::Result<Self> {
        let tasks = std::fs::read_dir(layout.job_dir(job).join(epoch.to_string()))?;
        let dir = tasks
            .flatten()
            .map(|task| task.path())
            .find(|path| path.is_dir());
        Self::beside(&dir.ok_or(ErrorKind::NotFound)?)
    }

    /// It is not flushed: without it, nothing of the task is touched.
    pub(crate) fn save(&self, layout: &Layout, key: TaskKey) -> io::Result<()> {
        let dir = layout.task_dir(key);
        let new = dir.with_extension("new");
        let mut file = File::options()
            .create(true)
            .write(true)
            .truncate(true)
            .mode(0o600)
            .open(&new)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        std::fs::rename(new, dir.with_extension("json"))
    }

    pub(crate) fn account(&self) -> Option<&Account> {
        self.entry.account.as_ref()
    }

    pub(crate) fn uid(&self) -> Option<u32> {
        self.account().map(|account| account.uid)
    }
}

/// Where a task's own errors are read, for appending. May block.
pub(crate) fn error_log(layout: &Layout, key: TaskKey) -> io::Result<File> {
    let manifest = TaskManifest::of(layout, key)?;
    let own = layout.task_dir(key).join("stderr.log");
    let path = manifest
        .entry
        .output
        .as_ref()
        .map_or(own, |[_, error]| error.into());
    acting(manifest.account(), || append_to(&path, 0o666))?
}

/// Writes a line of Berth's there.
pub(crate) fn tell(layout: &Layout, key: TaskKey, text: &str) {
    append(layout, key, &format!("berth: {text}\n"));
}

/// Writes any line there.
pub(crate) fn append(layout: &Layout, key: TaskKey, line: &str) {
    if let Err(error) = error_log(layout, key).and_then(|mut log| log.write_all(line.as_bytes())) {
        tracing::warn!(%error, "a task's log cannot be written");
    }
}
