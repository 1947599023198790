//! The device files of GPUs that are not a job's own.

use std::path::{Path, PathBuf};
use std::process::Command;

use berth_types::Isolation;

use crate::cgroup::tree::DEVICE_FILTER;
use crate::config::Config;
use crate::exec_setup::Entry;
use crate::launch::accounts::Accounts;
use crate::task::directories::entries;

/// What a keeper says of devices, of which it does not know whether they are hidden.
const NOT_ENFORCED: &str = "devices not enforced";

/// Whether this node is to hide them; if not, why.
pub(crate) fn is_to_hide(config: &Config, accounts: &Accounts) -> Result<(), &'static str> {
    if !accounts.are_separate() {
        Err("tasks run as the agent")
    } else if config.telemetry.is_none() {
        Err("no GPUs of a driver")
    } else if !config.isolation.devices {
        Err("switched off")
    } else {
        Ok(())
    }
}

/// How a node keeps a job from the GPUs of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hiding {
    /// They cannot be opened, as under Slurm.
    Filter,
    /// They are not there, as in a container.
    OwnDev,
}

/// Whether a keeper that says this of itself filters devices. Takes its word for that out.
pub(crate) fn has_filter(isolation: &mut Isolation) -> bool {
    let all = isolation.enforced.len();
    isolation.enforced.retain(|name| name != DEVICE_FILTER);
    isolation.enforced.len() < all
}

/// Whether tasks can get a `/dev` of their own.
pub(crate) fn try_own_dev() -> Result<Hiding, &'static str> {
    // CUDA makes this file at its first use, which it cannot do in such a `/dev`. Without the program there is nothing to make.
    if !Path::new("/dev/nvidia-uvm").exists() {
        let _ = Command::new("nvidia-modprobe")
            .args(["-u", "-c=0"])
            .status();
    }
    let mut trial = Command::new("/bin/true");
    let tried = Entry::with_own_dev()
        .apply(&mut trial)
        .and_then(|()| trial.status());
    tried
        .map(|_| Hiding::OwnDev)
        .map_err(|_| "that needs cgroups or mount namespaces")
}

/// Adds to what the node says of itself.
pub(crate) fn tell(isolation: &mut Isolation, hides: Result<Hiding, &str>) {
    isolation
        .enforced
        .extend(hides.map(|_| "devices".to_owned()));
    let told = match hides {
        Ok(Hiding::Filter) => String::new(),
        Ok(Hiding::OwnDev) => "devices by mount namespace".to_owned(),
        Err(why) => format!("{NOT_ENFORCED}: {why}"),
    };
    let others = isolation.note.replace(NOT_ENFORCED, "");
    let both = format!("{}; {told}", others.trim_matches([' ', ';']));
    both.trim_matches([' ', ';'])
        .clone_into(&mut isolation.note);
    berth_types::host::shorten(&mut isolation.note, berth_types::host::MAX_HOST_TEXT_BYTES);
}

/// The `N` of each `/dev/nvidiaN`.
pub(crate) fn minors() -> Vec<u32> {
    let minor = |file: PathBuf| file.to_str()?.strip_prefix("/dev/nvidia")?.parse().ok();
    entries(Path::new("/dev")).filter_map(minor).collect()
}

/// The device files of GPUs and MIG instances that exist now. `known` are those that the driver has named.
pub(crate) fn present(known: &[Option<Vec<String>>], is_amd: bool) -> Vec<String> {
    let mut files = Vec::from_iter(minors().iter().map(|minor| format!("/dev/nvidia{minor}")));
    // Integrated GPUs too, which ROCm would count.
    let render = entries(Path::new("/dev/dri")).map(|file| file.display().to_string());
    files.extend(render.filter(|file| is_amd && file.contains("/renderD")));
    let named = known.iter().flatten().flatten();
    files.extend(named.filter(|file| Path::new(file).exists()).cloned());
    files.sort_unstable();
    files.dedup();
    files
}
