//! Hides the device files of other jobs' GPUs from a task.

use std::path::{Path, PathBuf};
use std::process::Command;

use berth_types::TaskIsolation;
use berth_types::host::{MAX_HOST_TEXT_BYTES, truncate_utf8};

use crate::cgroup::tree::DEVICE_FILTER;
use crate::config::DaemonConfig;
use crate::exec_setup::ExecSetup;
use crate::launch::accounts::AccountResolver;
use crate::task::directories::entries;

/// The keeper's placeholder note on devices, since only the agent knows whether they are hidden.
const NOT_ENFORCED: &str = "devices not enforced";

/// `Ok` if this node should hide other jobs' GPUs; otherwise the reason why not.
pub(crate) fn should_hide(
    config: &DaemonConfig,
    accounts: &AccountResolver,
) -> Result<(), &'static str> {
    if !accounts.is_per_user() {
        Err("tasks run as the agent")
    } else if config.telemetry.is_none() {
        Err("no GPUs of a driver")
    } else if !config.isolation.devices {
        Err("switched off")
    } else {
        Ok(())
    }
}

/// How a node prevents a job from using other jobs' GPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GpuHiding {
    /// The device files exist but cannot be opened, as under Slurm.
    CgroupFilter,
    /// The device files are absent, as in a container.
    PrivateDev,
}

/// Removes the device filter entry from a keeper's isolation report, and returns whether it was there.
pub(crate) fn take_filter_support(isolation: &mut TaskIsolation) -> bool {
    let count_before = isolation.enforced.len();
    isolation.enforced.retain(|name| name != DEVICE_FILTER);
    isolation.enforced.len() < count_before
}

/// Tests whether tasks can be given a private `/dev`.
pub(crate) fn try_private_dev() -> Result<GpuHiding, &'static str> {
    // CUDA creates this file on first use, which it cannot do in a private `/dev`. Without `nvidia-modprobe` there is
    // nothing to create.
    if !Path::new("/dev/nvidia-uvm").exists() {
        let _ = Command::new("nvidia-modprobe")
            .args(["-u", "-c=0"])
            .status();
    }
    let mut trial = Command::new("/bin/true");
    ExecSetup::with_private_dev()
        .apply(&mut trial)
        .and_then(|()| trial.status())
        .map(|_| GpuHiding::PrivateDev)
        .map_err(|_| "that needs cgroups or mount namespaces")
}

/// Adds the state of GPU hiding to the node's isolation report.
pub(crate) fn describe_hiding(isolation: &mut TaskIsolation, hiding: Result<GpuHiding, &str>) {
    if hiding.is_ok() {
        isolation.enforced.push("devices".to_owned());
    }
    let device_note = match hiding {
        Ok(GpuHiding::CgroupFilter) => String::new(),
        Ok(GpuHiding::PrivateDev) => "devices by mount namespace".to_owned(),
        Err(reason) => format!("{NOT_ENFORCED}: {reason}"),
    };
    // Replace the keeper's placeholder. Either part may be empty, so stray separators are trimmed.
    let other_notes = isolation.note.replace(NOT_ENFORCED, "");
    let combined = format!("{}; {device_note}", other_notes.trim_matches([' ', ';']));
    isolation.note = combined.trim_matches([' ', ';']).to_owned();
    truncate_utf8(&mut isolation.note, MAX_HOST_TEXT_BYTES);
}

/// The `N` of each `/dev/nvidiaN`.
pub(crate) fn nvidia_minors() -> Vec<u32> {
    let minor = |file: PathBuf| file.to_str()?.strip_prefix("/dev/nvidia")?.parse().ok();
    entries(Path::new("/dev")).filter_map(minor).collect()
}

/// The existing device files of GPUs and MIG instances. `reported` has each GPU's files, if the driver has named them.
pub(crate) fn existing_device_files(reported: &[Option<Vec<String>>], is_amd: bool) -> Vec<String> {
    let mut files: Vec<_> = nvidia_minors()
        .iter()
        .map(|minor| format!("/dev/nvidia{minor}"))
        .collect();
    if is_amd {
        // Integrated GPUs too, which ROCm would count.
        let dri_files = entries(Path::new("/dev/dri")).map(|file| file.display().to_string());
        files.extend(dri_files.filter(|file| file.contains("/renderD")));
    }
    let from_driver = reported.iter().flatten().flatten();
    files.extend(from_driver.filter(|file| Path::new(file).exists()).cloned());
    files.sort_unstable();
    files.dedup();
    files
}
