//! The `[disk]` section: the free space that a node keeps, and the cap on logs.

use std::path::PathBuf;

use berth_config::ConfigSection;

const DEFAULT_DIRS: [&str; 1] = ["/tmp"];
const MIN_LOG_BYTES: u64 = 64 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskConfig {
    /// Bytes that must be free. `None` means 1 GiB, or a tenth of a smaller disk; 0 means no reserve.
    pub reserve: Option<u64>,
    /// How much of each log is kept. `None` selects the default, and 0 leaves only the limit that the disk sets.
    pub max_log: Option<u64>,
    /// Directories to check besides the data directory, which holds state, logs and checkpoints.
    pub dirs: Vec<PathBuf>,
    /// Whether a read-only directory in `dirs` counts as full.
    pub must_be_writable: bool,
}

pub(super) fn read(root: &mut ConfigSection<'_>) -> DiskConfig {
    let mut table = root.table("disk");
    let reserve = table.bytes_or_count("reserve");
    let max_log = table.bytes_or_count("max_log");
    if max_log.is_some_and(|bytes| (1..MIN_LOG_BYTES).contains(&bytes)) {
        table.add_error(
            "max_log",
            "less than 64 KiB",
            "1GiB is usual; 0 for a quarter of the disk",
        );
    }
    let dirs = table.texts("dirs");
    let dirs = dirs.unwrap_or_else(|| DEFAULT_DIRS.map(String::from).into());
    // An operator lists directories because tasks write there. The default may be read-only on an immutable OS.
    let must_be_writable = dirs != DEFAULT_DIRS;
    for (i, dir) in dirs.iter().enumerate() {
        if !dir.starts_with('/') {
            let message = format!("`{dir}` is not absolute");
            table.add_error(&format!("dirs[{i}]"), message, "start with `/`");
        }
    }
    DiskConfig {
        reserve,
        max_log,
        dirs: dirs.into_iter().map(PathBuf::from).collect(),
        must_be_writable,
    }
}
