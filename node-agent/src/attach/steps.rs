//! Steps: who may start one, with which GPUs, and how.
//!
//! What a step has of its task's resources stands in a file beside its socket, `ID.gpus`, which goes with it: agents may end meanwhile.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use berth_proto::{step, v1};
use berth_types::TaskKey;
use berth_types::units::counted;
use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::io::Errno;

use crate::exec_setup::Entry;
use crate::impersonate::read_plain;
use crate::keeper::protocol::SpawnRequest;
use crate::layout::Layout;
use crate::task::manifest::TaskManifest;

/// One that does not listen yet is taken for alive for so long.
const YOUNG: Duration = Duration::from_secs(5);
/// The GPUs that a task sees.
pub(super) const GPUS: &str = "CUDA_VISIBLE_DEVICES";
/// Those of them that are its own.
const OWN_GPUS: &str = "BERTH_GPUS";

/// Why something cannot be had.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) kind: v1::PipeError,
    pub(crate) text: String,
}

impl Refusal {
    pub(crate) fn new(kind: v1::PipeError, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { kind, text }
    }
}

/// The task beside which a step is to run.
pub(crate) struct Beside<'a> {
    pub(crate) key: TaskKey,
    pub(crate) manifest: &'a TaskManifest,
    /// Its environment and working directory, or why it has none.
    pub(crate) found: Result<(Vec<(String, String)>, String), Refusal>,
}

/// A step to start beside a task; `None` if it is there. Called with the rights of the task's account.
pub(crate) fn order(
    layout: &Layout,
    program: &Path,
    idle: Duration,
    task: Beside<'_>,
    wanted: &v1::StepOf,
) -> Result<Option<SpawnRequest>, Refusal> {
    use v1::PipeError::{Node, NotFound};
    if !step::is_id(&wanted.id) {
        return Err(Refusal::new(
            NotFound,
            "a step's id has nine letters or digits",
        ));
    }
    let Beside {
        key,
        manifest,
        found,
    } = task;
    let (dir, socket) = (
        layout.steps(manifest.uid()),
        layout.step_socket(manifest.uid(), &wanted.id),
    );
    if socket.exists() {
        return Ok(None);
    }
    if !wanted.start {
        return Err(Refusal::new(NotFound, "it is over"));
    }
    let (mut env, work_dir) = found?;
    let taken = taken(&dir, key);
    let millicpu = wanted.millicpu.unwrap_or(0);
    taken.leaves_room(wanted)?;
    let visible = env.iter_mut().find(|(name, _)| name == GPUS);
    let mut own = String::new();
    if let (Some(count), Some((_, visible))) = (wanted.gpus, visible) {
        own = free_gpus(visible, &taken, count)?;
        visible.clone_from(&own);
        env.retain(|(name, _)| name != OWN_GPUS);
        env.push((OWN_GPUS.to_owned(), own.clone()));
    }
    let failed = |error: std::io::Error| {
        let text = format!("cannot write to {}: {error}", dir.display());
        Refusal::new(Node, text)
    };
    let mut file = create(&socket.with_extension("gpus")).map_err(failed)?;
    write!(file, "{}{millicpu} {own} {}", mark(key), wanted.mem_bytes).map_err(failed)?;
    Ok(Some(SpawnRequest {
        key,
        program: program.display().to_string(),
        args: host_args(&socket, idle),
        env,
        entry: (manifest.account().is_some() || !manifest.entry.cpus.is_empty()).then(|| Entry {
            work_dir: work_dir.clone(),
            output: Some(["/dev/null"; 2].map(String::from)),
            ..manifest.entry.clone()
        }),
        work_dir,
        task_dir: String::new(),
        fence: false,
        memo: Vec::new(),
    }))
}

/// The arguments with which this binary hosts a step.
fn host_args(socket: &Path, idle: Duration) -> Vec<String> {
    let (socket, idle) = (socket.to_string_lossy(), format!("{}s", idle.as_secs()));
    let args = ["berth-agent", "step", "--socket", &socket, "--idle", &idle];
    args.map(String::from).into()
}

/// The account may have put a link or a pipe there.
fn create(path: &Path) -> std::io::Result<File> {
    File::options()
        .create(true)
        .write(true)
        .truncate(true)
        .custom_flags(libc::O_NONBLOCK | libc::O_NOFOLLOW)
        .open(path)
}

/// So many of the task's GPUs that no other step has.
fn free_gpus(visible: &str, taken: &Taken, count: u32) -> Result<String, Refusal> {
    let names: Vec<&str> = visible.split(',').filter(|name| !name.is_empty()).collect();
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    if names.len() < count {
        let text = format!(
            "the task has {}, and {count} are asked for",
            counted(names.len(), "GPU")
        );
        return Err(Refusal::new(v1::PipeError::NotFound, text));
    }
    let free = names.iter().filter(|name| !taken.gpus.contains(**name));
    let free: Vec<&str> = free.take(count).copied().collect();
    if free.len() < count {
        let text = "other steps have its GPUs";
        return Err(Refusal::new(v1::PipeError::Busy, text));
    }
    Ok(free.join(","))
}

/// First line of the file that says what a step has.
fn mark(key: TaskKey) -> String {
    format!("{}/{}/{}\n", key.job, key.epoch, key.rank)
}

/// What steps have of a task.
#[derive(Debug, Default)]
struct Taken {
    gpus: BTreeSet<String>,
    millicpu: u32,
    mem_bytes: u64,
}

impl Taken {
    fn leaves_room(&self, wanted: &v1::StepOf) -> Result<(), Refusal> {
        let exceeds =
            |taken: u64, more: u64, all: u64| more > 0 && taken.saturating_add(more) > all;
        if exceeds(
            self.millicpu.into(),
            wanted.millicpu.unwrap_or(0).into(),
            wanted.task_millicpu.into(),
        ) {
            return Err(Refusal::new(
                v1::PipeError::Busy,
                "other steps have its CPUs",
            ));
        }
        if exceeds(self.mem_bytes, wanted.mem_bytes, wanted.task_mem_bytes) {
            return Err(Refusal::new(
                v1::PipeError::Busy,
                "other steps have its memory",
            ));
        }
        Ok(())
    }
}

fn taken(dir: &Path, key: TaskKey) -> Taken {
    let files = std::fs::read_dir(dir).into_iter().flatten();
    let mut taken = Taken::default();
    for file in files.flatten().map(|file| file.path()) {
        if file.extension().is_none_or(|kind| kind != "gpus") {
            continue;
        }
        let text = read_plain(&file, 64 << 10).unwrap_or_default();
        let parts = text
            .strip_prefix(&mark(key))
            .and_then(|text| text.split_once(' '));
        let Some((millicpu, gpus)) = parts.filter(|_| is_alive(&file)) else {
            continue;
        };
        // Older agents wrote no memory.
        let (gpus, mem_bytes) = gpus.split_once(' ').unwrap_or((gpus, "0"));
        taken.mem_bytes = taken
            .mem_bytes
            .saturating_add(mem_bytes.parse().unwrap_or(0));
        let gpus = gpus.split(',').filter(|name| !name.is_empty());
        taken.gpus.extend(gpus.map(str::to_owned));
        let millicpu = millicpu.parse().unwrap_or(0);
        taken.millicpu = taken.millicpu.saturating_add(millicpu);
    }
    taken
}

/// A step holds a lock on its file. One that was killed does not, and its files are removed.
fn is_alive(file: &Path) -> bool {
    // A sweep comes here as root, and the directory is a user's.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let Ok(open) = rustix::fs::open(file, flags, Mode::empty()) else {
        return false;
    };
    let is_held = flock(&open, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK);
    if is_held || is_young(file) {
        return true;
    }
    // Gone already is as good.
    let _ = std::fs::remove_file(file.with_extension(""));
    let _ = std::fs::remove_file(file);
    false
}

fn is_young(file: &Path) -> bool {
    let age = file
        .symlink_metadata()
        .and_then(|m| m.modified())
        .map(|at| at.elapsed());
    matches!(age, Ok(Ok(age)) if age < YOUNG)
}

/// Removes what killed steps have left.
pub(crate) fn sweep(layout: &Layout) {
    use crate::task::directories::entries;
    for file in entries(&layout.steps(None)).flat_map(|own| entries(&own).chain([own])) {
        if file.extension().is_some_and(|kind| kind == "gpus") {
            is_alive(&file);
        }
    }
}
