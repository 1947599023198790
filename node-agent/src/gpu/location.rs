//! Where NVIDIA's library is. The GPU Operator installs its driver after the node has started, and replaces it while the node runs.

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
const VALIDATIONS: &str = "run/nvidia/validations";
/// Exists from the driver container's start-up probe to its preStop hook, which precedes the unloading of the kernel modules.
const CONTAINER_READY: &str = ".driver-ctr-ready";
/// Names the root of the validated driver. It goes with the validator, which is stopped for an upgrade.
const VALIDATED: &str = "driver-ready";
const MAX_LINKS: usize = 8;

/// The driver to use at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// This library.
    At(PathBuf),
    /// Whichever library the dynamic loader finds.
    System,
    /// The Operator manages the node and has no driver ready, so it is no fault if the loader finds none.
    Awaited,
}

impl Location {
    /// Looks at the host whose file system is mounted at `host`.
    pub fn find(host: &Path) -> Self {
        let validations = host.join(VALIDATIONS);
        let report = std::fs::read_to_string(validations.join(VALIDATED)).unwrap_or_default();
        let validated = (report.lines())
            .find_map(|line| line.strip_prefix("NVIDIA_DRIVER_ROOT="))
            .map(|root| root.trim_matches('/'));
        let roots = [
            (validations.join(CONTAINER_READY).exists()).then_some(CONTAINER_ROOT),
            validated.filter(|root| !["", CONTAINER_ROOT].contains(root)),
        ];
        let mut roots = roots.into_iter().flatten();
        if let Some(library) = roots.find_map(|root| library_below(&host.join(root))) {
            return Self::At(library);
        }
        match library_below(host) {
            Some(library) if host != Path::new("/") => Self::At(library),
            None if validations.exists() && validated != Some("") => Self::Awaited,
            Some(_) | None => Self::System,
        }
    }

    /// The library's path, unless that is left to the loader.
    pub fn library(self) -> Option<PathBuf> {
        match self {
            Self::At(library) => Some(library),
            Self::System | Self::Awaited => None,
        }
    }
}

/// Absolute links, such as Debian's alternatives, are followed within `root`.
fn library_below(root: &Path) -> Option<PathBuf> {
    let follow = |link: &PathBuf| {
        let target = link.read_link().ok()?;
        Some(match target.strip_prefix("/") {
            Ok(within) => root.join(within),
            Err(_) => link.parent()?.join(target),
        })
    };
    LIBRARY_DIRS.iter().find_map(|dir| {
        let links = std::iter::successors(Some(root.join(dir).join(LIBRARY)), follow);
        links.take(MAX_LINKS).last().filter(|file| file.is_file())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(host: &Path, dir: &str, name: &str, text: &str) -> PathBuf {
        std::fs::create_dir_all(host.join(dir)).unwrap();
        let file = host.join(dir).join(name);
        std::fs::write(&file, text).unwrap();
        file
    }

    #[test]
    fn the_operators_driver_is_used_only_while_its_container_is_ready() {
        let dir = tempfile::tempdir().unwrap();
        let host = dir.path();
        let library = put(host, "run/nvidia/driver/usr/lib64", LIBRARY, "");
        assert_eq!(Location::find(host), Location::System);
        let ready = put(host, VALIDATIONS, CONTAINER_READY, "");
        assert_eq!(Location::find(host), Location::At(library));
        let report = "NVIDIA_DRIVER_ROOT=/run/nvidia/driver\n";
        put(host, VALIDATIONS, VALIDATED, report);
        std::fs::remove_file(ready).unwrap();
        assert_eq!(Location::find(host), Location::Awaited);
    }

    #[test]
    fn a_driver_is_found_where_the_validator_says_or_on_the_host() {
        let dir = tempfile::tempdir().unwrap();
        let host = dir.path();
        let library = put(host, "opt/nvidia/lib64", LIBRARY, "");
        put(
            host,
            VALIDATIONS,
            VALIDATED,
            "NVIDIA_DRIVER_ROOT=/opt/nvidia",
        );
        assert_eq!(Location::find(host), Location::At(library));
        put(host, VALIDATIONS, VALIDATED, "NVIDIA_DRIVER_ROOT=/");
        assert_eq!(Location::find(host), Location::System);
        let library = put(host, "usr/lib/current", "nvml", "");
        let link = host.join("usr/lib").join(LIBRARY);
        std::os::unix::fs::symlink("/usr/lib/current/nvml", link).unwrap();
        assert_eq!(Location::find(host), Location::At(library));
    }
}
