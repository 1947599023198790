//! The store on disk. An item is known by the hash of its name.
//!
//! ```text
//! files/ID        an upload or an image; only the agent can enter
//! data/ID/        a dataset, which every account may read
//! files/ID.json   what it is; written last, deleted first, and touched at each use
//! lent/TASK/ID    a link for each task that uses it, which keeps it
//! tmp/            what is on its way
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use berth_agent_core::PrepareFault;
use berth_proto::v1::StoredItem;
use berth_types::JobId;
use berth_types::job_inputs::hex;
use sha2::{Digest, Sha256};
use tempfile::TempDir;

use crate::daemon::event::{Event, EventSender};
use crate::task::directories::{self, PASSABLE, PRIVATE, entries};
use crate::task::mounts::TaskMounts;

/// So that what the leader is told stays small.
const MAX_ITEMS: usize = 512;
/// Left free on the disk: more than the node needs to take tasks.
const RESERVE_BYTES: u64 = 2 << 30;
/// At most this part of a small disk.
const SMALL_DISK: u64 = 8;
const STORE_IS_FULL: &str =
    "the node's store is full (`store.size`), and tasks use all that it has";
const DISK_IS_FULL: &str =
    "the disk of the node's store is full, and tasks use all that the store has";

#[derive(Debug)]
pub(crate) struct Items {
    dir: PathBuf,
    size_bytes: u64,
    pub(crate) task_mounts: TaskMounts,
    table: Mutex<Table>,
    turned: Condvar,
    /// Held from counting what there is until a new item counts.
    adding: Mutex<()>,
    out: EventSender,
}

#[derive(Debug, Default)]
struct Table {
    /// By id, with the last use.
    kept: BTreeMap<String, (SystemTime, StoredItem)>,
    busy: BTreeSet<String>,
}

/// While it lives, nobody else gets or deletes this item.
pub(super) struct Turn<'a> {
    items: &'a Items,
    pub(super) name: String,
    pub(super) id: String,
}

fn id_of(name: &str) -> String {
    hex(&Sha256::digest(name)[..16])
}

pub(super) fn of_disk(error: io::Error) -> PrepareFault {
    PrepareFault::of_node(error).about("the node's store")
}

impl Items {
    /// Opens the directory, and deletes what was on its way when the agent ended.
    pub(crate) fn load(dir: &Path, size_bytes: u64, out: EventSender) -> io::Result<Self> {
        // The directory may be one that the operator uses for more.
        let dir = &dir.join("berth");
        directories::remove(&dir.join("tmp"))?;
        for (name, mode) in [("files", PRIVATE), ("data", PASSABLE), ("tmp", PASSABLE)] {
            directories::make(&dir.join(name), mode)?;
        }
        let all = || entries(&dir.join("files")).chain(entries(&dir.join("data")));
        let read = |path: PathBuf| {
            let (name, sha256, bytes): (String, _, _) =
                serde_json::from_slice(&fs::read(&path).ok()?).ok()?;
            Some((
                id_of(&name),
                (
                    path.metadata().ok()?.modified().ok()?,
                    StoredItem {
                        name,
                        sha256,
                        bytes,
                    },
                ),
            ))
        };
        let kept: BTreeMap<_, _> = all()
            .filter(|path| path.extension().is_some_and(|e| e == "json"))
            .filter_map(read)
            .collect();
        for stray in all().filter(|path| {
            !kept.contains_key(&*path.file_stem().unwrap_or_default().to_string_lossy())
        }) {
            fs::remove_file(&stray).or_else(|_| directories::remove(&stray))?;
        }
        Ok(Self {
            dir: dir.to_owned(),
            size_bytes,
            task_mounts: TaskMounts::below(dir),
            table: Mutex::new(Table {
                kept,
                busy: BTreeSet::new(),
            }),
            turned: Condvar::new(),
            adding: Mutex::default(),
            out,
        })
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        // Every change is complete in itself.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Last used first.
    pub(super) fn list(&self) -> Vec<StoredItem> {
        let mut all: Vec<_> = self.lock().kept.values().cloned().collect();
        all.sort_by_key(|(used, _)| std::cmp::Reverse(*used));
        all.into_iter().map(|(_, item)| item).collect()
    }

    /// For another node, which has to know the hash.
    pub(crate) fn open(&self, wanted: &StoredItem) -> Option<File> {
        let id = id_of(&wanted.name);
        self.lock()
            .kept
            .get(&id)
            .filter(|(_, item)| item == wanted)?;
        File::open(self.dir.join("files").join(id)).ok()
    }

    pub(super) fn turn(&self, name: String) -> Turn<'_> {
        let Ok(turn) = self.turn_while(name, || Ok::<(), Infallible>(()));
        turn
    }

    /// Gives up waiting when `is_wanted` fails.
    pub(super) fn turn_while<E>(
        &self,
        name: String,
        is_wanted: impl Fn() -> Result<(), E>,
    ) -> Result<Turn<'_>, E> {
        let id = id_of(&name);
        loop {
            is_wanted()?;
            let waited =
                self.turned
                    .wait_timeout_while(self.lock(), Duration::from_secs(1), |table| {
                        table.busy.contains(&id)
                    });
            if waited
                .unwrap_or_else(PoisonError::into_inner)
                .0
                .busy
                .insert(id.clone())
            {
                return Ok(Turn {
                    items: self,
                    name,
                    id,
                });
            }
        }
    }

    /// For what is on its way.
    pub(super) fn scratch(&self) -> Result<TempDir, PrepareFault> {
        let dir = TempDir::new_in(self.dir.join("tmp")).map_err(of_disk)?;
        directories::set_mode(dir.path(), PRIVATE).map_err(of_disk)?;
        Ok(dir)
    }

    /// Refuses what would never fit.
    pub(super) fn check_size(&self, bytes: u64) -> Result<(), PrepareFault> {
        if bytes > self.size_bytes {
            let (bytes, size) = (bytes.div_ceil(1 << 20), self.size_bytes >> 20);
            return Err(PrepareFault::of_job(format!(
                "it has at least {bytes} MiB, and the node's store {size} MiB (`store.size`)"
            )));
        }
        Ok(())
    }

    /// A job that fills the store by itself would be tried again for ever if that counted as the node's fault.
    pub(crate) fn blame(&self, job: JobId, fault: PrepareFault) -> PrepareFault {
        let is_alone = || {
            let others = self
                .task_mounts
                .all()
                .filter(|task_mount| !TaskMounts::is_of(task_mount, job));
            others
                .flat_map(|task_mount| entries(&task_mount))
                .next()
                .is_none()
        };
        match fault.to_string().ends_with(STORE_IS_FULL) && is_alone() {
            true => PrepareFault::of_job(format!(
                "its datasets and image together have more than the node's store, {} MiB (`store.size`)",
                self.size_bytes >> 20
            )),
            false => fault,
        }
    }

    /// Deletes what was not used for longest, until `bytes` more fit into the store and `unwritten_bytes` onto its disk.
    pub(super) fn make_room(&self, bytes: u64, unwritten_bytes: u64) -> Result<(), PrepareFault> {
        self.check_size(bytes)?;
        loop {
            let disk = rustix::fs::statvfs(&self.dir).map_err(|e| of_disk(e.into()))?;
            let reserve =
                RESERVE_BYTES.min(disk.f_blocks.saturating_mul(disk.f_frsize) / SMALL_DISK);
            let is_free = disk.f_bavail.saturating_mul(disk.f_frsize) >= reserve + unwritten_bytes;
            let mut table = self.lock();
            let used: u64 = table.kept.values().map(|(_, item)| item.bytes).sum();
            if is_free && used + bytes <= self.size_bytes && table.kept.len() < MAX_ITEMS {
                return Ok(());
            }
            let task_mounts: Vec<PathBuf> = self.task_mounts.all().collect();
            let is_used = |id: &String| {
                table.busy.contains(id)
                    || task_mounts
                        .iter()
                        .any(|task_mount| task_mount.join(id).symlink_metadata().is_ok())
            };
            let oldest = table
                .kept
                .iter()
                .filter(|(id, _)| !is_used(id))
                .min_by_key(|(_, (used, _))| *used);
            let Some((id, name)) = oldest.map(|(id, (_, item))| (id.clone(), item.name.clone()))
            else {
                let why = if is_free { STORE_IS_FULL } else { DISK_IS_FULL };
                return Err(PrepareFault::of_node(why));
            };
            table.busy.insert(id.clone());
            drop(table);
            Turn {
                items: self,
                name,
                id,
            }
            .delete()
            .map_err(of_disk)?;
        }
    }
}

impl Turn<'_> {
    /// Where the item lies, or would.
    pub(super) fn path(&self) -> PathBuf {
        let kind = if self.name.starts_with(super::dataset::PREFIX) {
            "data"
        } else {
            "files"
        };
        self.items.dir.join(kind).join(&self.id)
    }

    fn record(&self) -> PathBuf {
        self.items.dir.join(format!("files/{}.json", self.id))
    }

    /// True if it is here. It counts as used then.
    pub(super) fn is_here(&self) -> bool {
        let now = SystemTime::now();
        let is_kept = self
            .items
            .lock()
            .kept
            .get_mut(&self.id)
            .map(|(used, _)| *used = now)
            .is_some();
        is_kept
            && self.path().exists()
            && File::open(self.record())
                .and_then(|record| record.set_modified(now))
                .is_ok()
    }

    /// Moves what has come, and is flushed, into its place.
    pub(super) fn keep(&self, from: &Path, sha256: String, bytes: u64) -> Result<(), PrepareFault> {
        let _adding = self
            .items
            .adding
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        self.items.make_room(bytes, 0)?;
        let record = serde_json::to_vec(&(&self.name, &sha256, bytes)).expect("plain data is JSON");
        fs::rename(from, self.path())
            .and_then(|()| berth_host::replace(&self.record(), &record))
            .map_err(of_disk)?;
        let item = StoredItem {
            name: self.name.clone(),
            sha256,
            bytes,
        };
        self.items
            .lock()
            .kept
            .insert(self.id.clone(), (SystemTime::now(), item));
        self.items.out.send(Event::Stored);
        Ok(())
    }

    fn delete(&self) -> io::Result<()> {
        tracing::info!(id = self.id, "evicting an item from the store");
        self.items.lock().kept.remove(&self.id);
        self.items.out.send(Event::Stored);
        fs::remove_file(self.record())?;
        fs::remove_file(self.path()).or_else(|_| directories::remove(&self.path()))
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.items.lock().busy.remove(&self.id);
        self.items.turned.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_used_longest_ago_goes_unless_a_task_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let load = || Items::load(dir.path(), 30, EventSender::new().0).unwrap();
        let add = |items: &Items, name: &str, bytes| {
            fs::write(dir.path().join("new"), name).unwrap();
            items
                .turn(name.into())
                .keep(&dir.path().join("new"), String::new(), bytes)
        };
        let items = load();
        for name in ["lent", "used", "idle"] {
            add(&items, name, 10).unwrap();
        }
        let task_mount = items
            .task_mounts
            .begin(berth_types::TaskKey::default())
            .unwrap();
        fs::write(task_mount.join(id_of("lent")), "").unwrap();
        assert!(items.turn("used".into()).is_here());
        let items = load();
        add(&items, "new", 10).unwrap();
        assert_eq!(
            ["lent", "used", "idle", "new"].map(|name| items.turn(name.into()).is_here()),
            [true, true, false, true]
        );
        assert!(!add(&items, "never", 31).unwrap_err().node_fault());
        assert!(add(&items, "not now", 30).unwrap_err().node_fault());
    }
}
