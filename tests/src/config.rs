//! Generates the daemons' configuration files.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

use anyhow::Context;
use toml::{Table, Value};

/// Merges `keys`, given as TOML, into a daemon's configuration file.
pub fn configure(file: &Path, keys: &str) -> anyhow::Result<()> {
    let mut config: Table = std::fs::read_to_string(file)?.parse()?;
    for (key, value) in keys.parse::<Table>()? {
        match (config.get_mut(&key), value) {
            (Some(Value::Table(table)), Value::Table(overrides)) => table.extend(overrides),
            (_, value) => {
                config.insert(key, value);
            }
        }
    }
    // Replace the file atomically, because a running agent reloads it.
    let temp_file = file.with_extension("new");
    std::fs::write(&temp_file, config.to_string())?;
    std::fs::rename(temp_file, file).with_context(|| format!("cannot replace {}", file.display()))
}

pub(crate) struct MasterConfigFile<'a> {
    pub(crate) id: u64,
    pub(crate) data_dir: &'a Path,
    pub(crate) listen: &'a str,
    /// Ids and advertised addresses of the initial masters.
    pub(crate) masters: &'a [(u64, String)],
    /// Whether the master joins a running cluster instead of bootstrapping one.
    pub(crate) join: bool,
    /// Whether to keep the production timeouts. Otherwise they are raised, so that a busy machine triggers none.
    pub(crate) production_timeouts: bool,
    pub(crate) settings: &'a MasterSettings,
}

/// Configuration that a test applies to all masters.
#[derive(Clone, Debug)]
pub struct MasterSettings {
    /// `redb` or `sled`.
    pub storage: &'static str,
    /// Scheduling policy; the default if `None`.
    pub policy: Option<&'static str>,
    /// Log entries between snapshots; the default if `None`.
    pub snapshot_entries: Option<u64>,
    /// Keys and values of `[timeouts]`.
    pub timeouts: Vec<(&'static str, &'static str)>,
    /// Tables appended verbatim to the file.
    pub extra_toml: String,
}

impl Default for MasterSettings {
    fn default() -> Self {
        Self {
            storage: "redb",
            policy: None,
            snapshot_entries: None,
            timeouts: Vec::new(),
            extra_toml: String::new(),
        }
    }
}

impl MasterConfigFile<'_> {
    pub(crate) fn to_toml(&self) -> String {
        let settings = self.settings;
        // `check_every` makes the master check its invariants every so many log entries.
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
        if !self.production_timeouts {
            timeouts.extend([("node", "2m"), ("lease", "2m")]);
            if self.masters.len() > 1 {
                // These stay fairly short, because a new cluster waits this long for its first election.
                timeouts.extend([("election", "2s"), ("heartbeat", "200ms")]);
            }
        }
        timeouts.extend(settings.timeouts.iter().copied());
        for (key, value) in timeouts {
            let _ = writeln!(text, "timeouts.{key} = {value:?}");
        }

        text.push_str(&settings.extra_toml);
        for (id, address) in self.masters {
            let _ = write!(text, "[[masters]]\nid = {id}\naddress = {address:?}\n");
        }
        text
    }
}

pub(crate) struct AgentConfigFile<'a> {
    pub(crate) name: &'a str,
    pub(crate) data_dir: &'a Path,
    pub(crate) masters: &'a [String],
    pub(crate) cpus: u32,
    pub(crate) gpus: u32,
    /// If set, GPUs come from this library instead of being simulated.
    pub(crate) nvml_library: Option<&'a Path>,
    pub(crate) port_first: u16,
    pub(crate) port_count: u16,
    /// Whether to keep the production timeout for a silent master.
    pub(crate) production_timeouts: bool,
}

impl AgentConfigFile<'_> {
    pub(crate) fn to_toml(&self) -> String {
        let port_last = self.port_first + (self.port_count - 1);
        let mut text = format!(
            "name = {:?}\ndata_dir = {:?}\nmasters = {:?}\ncpus = {}\nmemory = \"16GiB\"\n\
             accounts = \"agent\"\nmetrics = \"off\"\nports = \"{}-{port_last}\"\n",
            self.name, self.data_dir, self.masters, self.cpus, self.port_first
        );
        if !self.production_timeouts {
            text.push_str("silence = \"1m\"\n");
        }
        // A top-level key must precede the first table.
        if self.nvml_library.is_some() {
            text.push_str("gpus = \"auto\"\n");
        }
        let _ = write!(text, "[labels]\nname = {:?}\n", self.name);
        if let Some(nvml_library) = self.nvml_library {
            let _ = write!(text, "[telemetry]\nlibrary = {nvml_library:?}\n");
        } else if self.gpus > 0 {
            text.push_str("[[gpus]]\nmodel = \"a100\"\nmemory = \"40GiB\"\n");
            let _ = writeln!(text, "count = {}", self.gpus);
        }
        text
    }
}
