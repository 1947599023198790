//! The device files of GPUs that are not a task's own.

use std::path::{Path, PathBuf};
use std::process::Command;

use berth_types::Isolation;

use crate::config::Config;
use crate::entry::Entry;
use crate::launch::accounts::Accounts;
use crate::layout::Layout;
use crate::task::directories::entries;

/// What a keeper says of devices, of which it knows nothing.
const NOT_ENFORCED: &str = "devices not enforced";

/// Whether this node hides them; if not, why.
pub(crate) fn can_hide(
    config: &Config,
    accounts: &Accounts,
    layout: &Layout,
) -> Result<(), &'static str> {
    if !accounts.are_separate() {
        return Err("tasks run as the agent");
    } else if config.telemetry.is_none() {
        return Err("no GPUs of a driver");
    } else if !config.isolation.devices {
        return Err("switched off");
    }
    let cover = layout.cover().display().to_string();
    let entry = Entry {
        hidden: vec![cover.clone()],
        cover,
        ..Entry::default()
    };
    let mut trial = Command::new("/bin/true");
    entry
        .apply(&mut trial)
        .and_then(|()| trial.status())
        .map(drop)
        .map_err(|_| "the agent may not make mount namespaces")
}

/// Adds to what the node says of itself.
pub(crate) fn tell(isolation: &mut Isolation, hides: Result<(), &str>) {
    let told = match hides {
        Ok(()) => {
            isolation.enforced.push("devices".to_owned());
            "devices by mount namespace".to_owned()
        }
        Err(why) => format!("{NOT_ENFORCED}: {why}"),
    };
    let others = isolation.note.replace(NOT_ENFORCED, "");
    isolation.note = match others.trim_matches([' ', ';']) {
        "" => told,
        others => format!("{others}; {told}"),
    };
    berth_types::host::shorten(&mut isolation.note, berth_types::host::MAX_HOST_TEXT_BYTES);
}

/// The `N` of each `/dev/nvidiaN`.
pub(super) fn minors() -> Vec<u32> {
    let minor = |file: PathBuf| file.to_str()?.strip_prefix("/dev/nvidia")?.parse().ok();
    entries(Path::new("/dev")).filter_map(minor).collect()
}
