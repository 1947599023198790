//! Locates the NVML library. The GPU Operator installs its driver after the node has started, and replaces it while the
//! node runs.

use std::path::{Path, PathBuf};

const LIBRARY: &str = "libnvidia-ml.so.1";
const LIBRARY_DIRS: [&str; 6] = [
    "usr/lib64",
    "usr/lib/x86_64-linux-gnu",
    "usr/lib/aarch64-linux-gnu",
    "usr/lib",
    "lib64",
    "glibc/lib",
];
/// Where the Operator's driver container mounts its file system.
const CONTAINER_ROOT: &str = "run/nvidia/driver";
/// The Operator's readiness files.
const VALIDATIONS_DIR: &str = "run/nvidia/validations";
/// Exists from the driver container's start-up probe to its preStop hook, before the kernel modules are unloaded.
const CONTAINER_READY: &str = ".driver-ctr-ready";
/// Names the root of the validated driver. Removed when the validator stops, as it does for an upgrade.
const DRIVER_READY: &str = "driver-ready";
const MAX_SYMLINK_DEPTH: usize = 8;

/// Where to load NVML from at present.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DriverLocation {
    Path(PathBuf),
    /// Whichever library the dynamic loader finds.
    System,
    /// The Operator manages the node and has no driver ready, so it is no fault if the loader finds none.
    AwaitingOperator,
}

impl DriverLocation {
    /// Locates the driver on the host whose file system is mounted at `host`. Prefers the Operator's driver container,
    /// then another root that the Operator has validated, and then the host's own libraries.
    pub fn find(host: &Path) -> Self {
        let validations = host.join(VALIDATIONS_DIR);
        let report = std::fs::read_to_string(validations.join(DRIVER_READY)).unwrap_or_default();
        let validated = report
            .lines()
            .find_map(|line| line.strip_prefix("NVIDIA_DRIVER_ROOT="))
            .map(|root| root.trim_matches('/'));
        // The root `/`, which is empty after trimming, means a driver that is installed on the host itself.
        let is_host_validated = validated == Some("");

        if validations.join(CONTAINER_READY).exists()
            && let Some(library) = find_library(&host.join(CONTAINER_ROOT))
        {
            return Self::Path(library);
        }
        // The report may still name the container while that is stopping, so only the check above may select it.
        if let Some(root) = validated
            && !is_host_validated
            && root != CONTAINER_ROOT
            && let Some(library) = find_library(&host.join(root))
        {
            return Self::Path(library);
        }
        match find_library(host) {
            // The loader searches only this process's own root.
            Some(library) if host != Path::new("/") => Self::Path(library),
            None if validations.exists() && !is_host_validated => Self::AwaitingOperator,
            Some(_) | None => Self::System,
        }
    }

    /// The library's path, unless that is left to the loader.
    pub fn library(self) -> Option<PathBuf> {
        match self {
            Self::Path(library) => Some(library),
            Self::System | Self::AwaitingOperator => None,
        }
    }
}

/// Finds NVML under `root`. Absolute symlinks, such as Debian's alternatives, are resolved within `root`.
fn find_library(root: &Path) -> Option<PathBuf> {
    let follow = |link: &PathBuf| {
        let target = link.read_link().ok()?;
        Some(match target.strip_prefix("/") {
            Ok(relative) => root.join(relative),
            Err(_) => link.parent()?.join(target),
        })
    };
    LIBRARY_DIRS.iter().find_map(|dir| {
        let links = std::iter::successors(Some(root.join(dir).join(LIBRARY)), follow);
        links
            .take(MAX_SYMLINK_DEPTH)
            .last()
            .filter(|file| file.is_file())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_file(host: &Path, dir: &str, name: &str, text: &str) -> PathBuf {
        std::fs::create_dir_all(host.join(dir)).unwrap();
        let file = host.join(dir).join(name);
        std::fs::write(&file, text).unwrap();
        file
    }

    #[test]
    fn operator_driver_is_used_only_while_its_container_is_ready() {
        let dir = tempfile::tempdir().unwrap();
        let host = dir.path();
        let library = write_file(host, "run/nvidia/driver/usr/lib64", LIBRARY, "");
        // Before the container is ready, and then while it is.
        assert_eq!(DriverLocation::find(host), DriverLocation::System);
        let ready = write_file(host, VALIDATIONS_DIR, CONTAINER_READY, "");
        assert_eq!(DriverLocation::find(host), DriverLocation::Path(library));
        // The container stops, although the validator's report still names it.
        let report = "NVIDIA_DRIVER_ROOT=/run/nvidia/driver\n";
        write_file(host, VALIDATIONS_DIR, DRIVER_READY, report);
        std::fs::remove_file(ready).unwrap();
        assert_eq!(DriverLocation::find(host), DriverLocation::AwaitingOperator);
    }

    #[test]
    fn driver_is_found_at_validated_root_or_on_host() {
        let dir = tempfile::tempdir().unwrap();
        let host = dir.path();
        let library = write_file(host, "opt/nvidia/lib64", LIBRARY, "");
        let report = "NVIDIA_DRIVER_ROOT=/opt/nvidia";
        write_file(host, VALIDATIONS_DIR, DRIVER_READY, report);
        assert_eq!(DriverLocation::find(host), DriverLocation::Path(library));

        // The host's root is validated, but has no library in a known place.
        write_file(host, VALIDATIONS_DIR, DRIVER_READY, "NVIDIA_DRIVER_ROOT=/");
        assert_eq!(DriverLocation::find(host), DriverLocation::System);

        // An absolute symlink is resolved within the host's root.
        let library = write_file(host, "usr/lib/current", "nvml", "");
        let link = host.join("usr/lib").join(LIBRARY);
        std::os::unix::fs::symlink("/usr/lib/current/nvml", link).unwrap();
        assert_eq!(DriverLocation::find(host), DriverLocation::Path(library));
    }
}
