//! The configuration files of the daemons, as a person would write them.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

use anyhow::Context;
use toml::{Table, Value};

/// Sets keys, given as TOML, in a daemon's file.
///
/// # Errors
/// If they are not valid TOML, or the file cannot be replaced.
pub fn configure(file: &Path, keys: &str) -> anyhow::Result<()> {
    let mut config: Table = std::fs::read_to_string(file)?.parse()?;
    for (key, value) in keys.parse::<Table>()? {
        match (config.get_mut(&key), value) {
            (Some(Value::Table(table)), Value::Table(more)) => table.extend(more),
            (_, value) => _ = config.insert(key, value),
        }
    }
    // A running agent reads its file again, and must not see half of it.
    let fresh = file.with_extension("new");
    std::fs::write(&fresh, config.to_string())?;
    std::fs::rename(fresh, file).with_context(|| format!("cannot replace {}", file.display()))
}

/// A master's file.
pub(crate) struct MasterFile<'a> {
    pub(crate) id: u64,
    pub(crate) data_dir: &'a Path,
    pub(crate) listen: &'a str,
    /// The first masters, with the addresses under which they are known.
    pub(crate) masters: &'a [(u64, String)],
    pub(crate) join: bool,
    pub(crate) short_detectors: bool,
    pub(crate) settings: &'a Settings,
}

/// What a scenario may change in all masters' files.
#[derive(Clone, Debug)]
pub struct Settings {
    /// `redb` or `sled`.
    pub storage: &'static str,
    /// Which policy plans; the default if `None`.
    pub policy: Option<&'static str>,
    /// Log entries between snapshots; the default if `None`.
    pub snapshot_entries: Option<u64>,
    /// Keys of `[timeouts]`, as they stand in the file.
    pub timeouts: Vec<(&'static str, &'static str)>,
    /// Further tables of the file.
    pub tables: String,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            storage: "redb",
            policy: None,
            snapshot_entries: None,
            timeouts: Vec::new(),
            tables: String::new(),
        }
    }
}

impl MasterFile<'_> {
    pub(crate) fn text(&self) -> String {
        let settings = self.settings;
        let mut text = format!(
            "id = {}\ndata_dir = {:?}\nlisten = {:?}\nstorage = {:?}\ncheck_every = 100\n",
            self.id, self.data_dir, self.listen, settings.storage
        );
        if self.join {
            text.push_str("join = true\n");
        }
        if let Some(policy) = settings.policy {
            let _ = writeln!(text, "policy = {policy:?}");
        }
        if let Some(entries) = settings.snapshot_entries {
            let _ = writeln!(text, "snapshot_entries = {entries}");
        }
        let mut timeouts = BTreeMap::new();
        if !self.short_detectors {
            timeouts.extend([("node", "2m"), ("lease", "2m")]);
            if self.masters.len() > 1 {
                // No longer, because a new cluster waits for this time, too.
                timeouts.extend([("election", "2s"), ("heartbeat", "200ms")]);
            }
        }
        timeouts.extend(settings.timeouts.iter().copied());
        for (key, value) in timeouts {
            let _ = writeln!(text, "timeouts.{key} = {value:?}");
        }
        text.push_str(&settings.tables);
        for (id, address) in self.masters {
            let _ = write!(text, "[[masters]]\nid = {id}\naddress = {address:?}\n");
        }
        text
    }
}

/// An agent's file.
pub(crate) struct AgentFile<'a> {
    pub(crate) name: &'a str,
    pub(crate) data_dir: &'a Path,
    pub(crate) masters: &'a [String],
    pub(crate) cpus: u32,
    pub(crate) gpus: u32,
    /// Instead of simulated GPUs: a library with the driver's interface.
    pub(crate) library: Option<&'a Path>,
    pub(crate) port_first: u16,
    pub(crate) port_count: u16,
    pub(crate) short_detectors: bool,
}

impl AgentFile<'_> {
    pub(crate) fn text(&self) -> String {
        let last = self.port_first + (self.port_count - 1);
        let mut text = format!(
            "name = {:?}\ndata_dir = {:?}\nmasters = {:?}\ncpus = {}\nmemory = \"16GiB\"\naccounts = \"agent\"\nmetrics = \"off\"\nports = \"{}-{last}\"\n",
            self.name, self.data_dir, self.masters, self.cpus, self.port_first
        );
        if !self.short_detectors {
            text.push_str("silence = \"1m\"\n");
        }
        if self.library.is_some() {
            text.push_str("gpus = \"auto\"\n");
        }
        let _ = write!(text, "[labels]\nname = {:?}\n", self.name);
        if let Some(library) = self.library {
            let _ = write!(text, "[telemetry]\nlibrary = {library:?}\n");
        } else if self.gpus > 0 {
            let count = self.gpus;
            let _ = write!(
                text,
                "[[gpus]]\nmodel = \"a100\"\nmemory = \"40GiB\"\ncount = {count}\n"
            );
        }
        text
    }
}
