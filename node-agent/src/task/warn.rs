//! A signal before the time limit.

use berth_types::TaskKey;
use rustix::process::{Pid, Signal, kill_process};

use crate::gpu::procfs::{handles, is_around_container};
use crate::keeper::orphans::{marked_task, processes_of};
use crate::layout::Layout;
use crate::task::manifest::{self, TaskManifest};

/// Sends it to the processes of a task that handle it. The others would end; if none does, the task's log says so.
pub(crate) fn send(key: TaskKey, number: u8, layout: &Layout) {
    let tasks_dir = layout.tasks();
    let (Some(signal), Ok(manifest)) = (
        Signal::from_named_raw(number.into()),
        TaskManifest::of(layout, key),
    ) else {
        return;
    };
    let mut count = 0;
    for pid in processes_of(key.job, manifest.uid(), &tasks_dir) {
        let process = i32::try_from(pid).ok().and_then(Pid::from_raw);
        let Some(process) = process.filter(|pid| marked_task(*pid, &tasks_dir) == Some(key)) else {
            continue;
        };
        if handles(process, number.into())
            && !is_around_container(process)
            && kill_process(process, signal).is_ok()
        {
            count += 1;
        }
    }
    tracing::info!(job = %key.job, rank = %key.rank, signal = number, processes = count, "the time limit is near");
    if count == 0 {
        manifest::tell(
            layout,
            key,
            &format!("the time limit is near, and no process of this task handles signal {number}"),
        );
    }
}
