//! Built environments in the node's store.
//!
//! A virtualenv cannot be moved, so it is built at its final path. It counts once the item's metadata is written.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use berth_agent_core::PrepareError;
use berth_agent_protocol::{BuildOrder, LaunchTask};
use berth_types::builds::{BuildRecipe, MAX_RESOLUTION_BYTES};
use berth_types::{EnvironmentId, UnixAccount};

use super::store::{ItemGuard, disk_error};
use super::{NodeCache, upload};
use crate::impersonate::{as_account, open_regular};
use crate::task::directories::{self, MODE_TRAVERSABLE};

pub(super) const PREFIX: &str = "environment:";
const RESOLUTION_FILE: &str = "resolution";

/// Begins the names of usable environments. A new release of the operating system has another Python and libc.
static PLATFORM_PREFIX: LazyLock<String> = LazyLock::new(|| {
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let field = |name: &str| {
        release
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .unwrap_or_default()
            .to_owned()
    };
    format!(
        "{PREFIX}{} {} {}:",
        std::env::consts::ARCH,
        field("ID="),
        field("VERSION_ID=")
    )
});

/// The user is named too, so that no collision of ids gives one user another's files.
fn item_name(id: EnvironmentId, user: &str) -> String {
    format!("{}{id}:{user}", *PLATFORM_PREFIX)
}

fn id_of(name: &str) -> Option<EnvironmentId> {
    let (id, _user) = name
        .strip_prefix(PLATFORM_PREFIX.as_str())?
        .split_once(':')?;
    id.parse().ok().map(EnvironmentId)
}

fn read_resolution(dir: &Path, account: Option<&UnixAccount>) -> io::Result<String> {
    as_account(account, || {
        let file = open_regular(&dir.join(RESOLUTION_FILE))?;
        let text = io::read_to_string(file.take(MAX_RESOLUTION_BYTES as u64 + 1))?;
        if text.len() > MAX_RESOLUTION_BYTES {
            return Err(io::Error::other("it has too many packages"));
        }
        Ok(text)
    })?
}

/// Flushes a finished build and adds it to the store. Returns its resolution.
fn publish(
    item: &ItemGuard<'_>,
    dir: &Path,
    account: Option<&UnixAccount>,
) -> Result<String, PrepareError> {
    let resolution = read_resolution(dir, account)
        .map_err(|error| PrepareError::job_error(error).with_subject("the list of versions"))?;
    let mut bytes = 0_u64;
    let measured = as_account(account, || {
        directories::walk(dir, &mut |_, metadata| {
            bytes = bytes.saturating_add(metadata.len());
            Ok(())
        })
    });
    measured.flatten().map_err(PrepareError::job_error)?;
    let path = item.path();
    let opened = File::open(&path).map_err(disk_error)?;
    rustix::fs::syncfs(opened).map_err(|error| disk_error(error.into()))?;
    item.commit(&path, String::new(), bytes)?;
    Ok(resolution)
}

impl NodeCache {
    pub(crate) fn environments(&self) -> Vec<EnvironmentId> {
        self.store
            .list()
            .iter()
            .filter_map(|item| id_of(&item.name))
            .collect()
    }

    /// The directory with a task's environment and its inputs, which belongs to the task's account.
    pub(crate) fn environment_dir(&self, launch: &LaunchTask) -> Option<PathBuf> {
        let recipe = launch.setup.as_ref()?.build.as_ref()?;
        let name = item_name(launch.environment?, &launch.user);
        Some(upload::owned_dir(
            &self.store.item_path(&name),
            &recipe.archive,
        ))
    }

    /// Keeps an environment in the store for as long as `task_mount` exists.
    pub(crate) fn lend_environment(
        &self,
        id: EnvironmentId,
        user: &str,
        task_mount: &Path,
    ) -> Result<(), PrepareError> {
        let item = self.store.lock_item(item_name(id, user));
        if !item.touch_if_present() {
            // If somebody has deleted the files, this tells the leader.
            let _ = item.delete();
            return Err(PrepareError::node_error(
                "its environment has left the node's store",
            ));
        }
        std::os::unix::fs::symlink(item.path(), task_mount.join(&item.id)).map_err(disk_error)
    }

    /// Ensures that an environment is in the store, and returns its resolution. `build` gets the unpacked archive.
    pub(crate) fn obtain_environment(
        &self,
        order: &BuildOrder,
        recipe: &BuildRecipe,
        account: Option<&UnixAccount>,
        build: impl FnOnce(&Path) -> Result<(), PrepareError>,
    ) -> Result<String, PrepareError> {
        let user = &order.launch.user;
        let item = self.store.lock_item(item_name(order.environment, user));
        let dir = upload::owned_dir(&item.path(), &recipe.archive);
        if item.touch_if_present()
            && let Ok(resolution) = read_resolution(&dir, account)
            && order
                .resolution
                .as_ref()
                .is_none_or(|wanted| *wanted == resolution)
        {
            return Ok(resolution);
        }
        if self
            .store
            .task_mounts
            .list()
            .any(|mount| mount.join(&item.id).exists())
        {
            return Err(PrepareError::node_error(
                "tasks still use it with other versions",
            ));
        }
        item.delete().map_err(disk_error)?;

        let build_in_place = || {
            directories::ensure_dir(&item.path(), MODE_TRAVERSABLE).map_err(disk_error)?;
            let inputs = self.unpack(user, &recipe.archive, &item.path(), account)?;
            if let Some(resolution) = &order.resolution {
                let write = || fs::write(dir.join(RESOLUTION_FILE), resolution);
                as_account(account, write).flatten().map_err(disk_error)?;
            }
            build(&inputs)?;
            publish(&item, &dir, account)
        };
        let result = build_in_place();
        if result.is_err()
            && let Err(error) = item.delete()
        {
            tracing::warn!(%error, "a failed build cannot be deleted");
        }
        result
    }

    /// Evicts items if the disk runs low. Fails if that does not help.
    pub(crate) fn keep_disk_reserve(&self) -> Result<(), PrepareError> {
        self.store.evict_to_fit(0, 0)
    }
}
