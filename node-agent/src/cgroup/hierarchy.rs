//! Finds the cgroup v2 mount and this process's cgroup.

use std::path::{Path, PathBuf};

/// The child of the delegated cgroup that holds processes which belong to no task. A cgroup whose children have limits
/// must not contain processes itself.
pub const SUPERVISOR: &str = "supervisor";

/// A mount of the cgroup v2 hierarchy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CgroupMount {
    pub point: PathBuf,
    /// The cgroup that appears at the mount point; `/` outside containers.
    pub root: String,
}

/// A cgroup's directory and name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CgroupPath {
    pub dir: PathBuf,
    /// The name as in `/proc/PID/cgroup`, with a leading `/` and no trailing one.
    pub name: String,
}

/// Finds the cgroup v2 mount, in the unified or the hybrid layout. In a container, the host's mount may be listed
/// first.
pub fn parse_mountinfo(mountinfo: &str) -> Option<CgroupMount> {
    let mut mounts = mountinfo.lines().filter_map(|line| {
        let (mount, filesystem) = line.split_once(" - ")?;
        if filesystem.split(' ').next() != Some("cgroup2") {
            return None;
        }
        // Skip the mount id, the parent's id and the device number.
        let mut fields = mount.split(' ').skip(3);
        let root = fields.next()?;
        let point = fields.next()?;
        Some(CgroupMount {
            point: PathBuf::from(point),
            root: root.to_owned(),
        })
    });
    // The last mount on a mount point shadows the earlier ones.
    let is_standard = |mount: &CgroupMount| mount.point == Path::new("/sys/fs/cgroup");
    mounts.clone().rfind(is_standard).or_else(|| mounts.next())
}

/// Extracts the v2 cgroup name from the contents of `/proc/PID/cgroup`.
pub fn parse_proc_cgroup(cgroup: &str) -> Option<&str> {
    cgroup.lines().find_map(|line| line.strip_prefix("0::"))
}

impl CgroupMount {
    pub fn detect() -> Option<Self> {
        parse_mountinfo(&std::fs::read_to_string("/proc/self/mountinfo").ok()?)
    }

    /// Resolves a name as in `/proc/PID/cgroup`; `None` if the cgroup is outside this mount.
    pub fn by_name(&self, name: &str) -> Option<CgroupPath> {
        let relative = match self.root.as_str() {
            "/" => name,
            root => name.strip_prefix(root)?,
        };
        Some(CgroupPath {
            dir: self.point.join(relative.trim_start_matches('/')),
            name: name.trim_end_matches('/').to_owned(),
        })
    }

    /// Resolves a directory; `None` if it is outside this mount.
    pub fn by_dir(&self, dir: &Path) -> Option<CgroupPath> {
        let relative = dir.strip_prefix(&self.point).ok()?.to_str()?;
        let name = format!("{}/{relative}", self.root.trim_end_matches('/'));
        Some(CgroupPath {
            dir: dir.to_path_buf(),
            name: name.trim_end_matches('/').to_owned(),
        })
    }
}

/// Returns the cgroup delegated to this process: its current one, or the parent if it has already moved into
/// `SUPERVISOR`.
pub fn delegated_cgroup() -> Result<CgroupPath, String> {
    let mount = CgroupMount::detect().ok_or("the host has no cgroup v2")?;
    let cgroup = std::fs::read_to_string("/proc/self/cgroup").map_err(|e| e.to_string())?;
    let name = parse_proc_cgroup(&cgroup).ok_or("this process is not in a v2 cgroup")?;
    let name = name.strip_suffix(&format!("/{SUPERVISOR}")).unwrap_or(name);
    if name.trim_matches('/').is_empty() {
        return Err("this process is in the root cgroup, which is not delegated to it".into());
    }
    mount
        .by_name(name)
        .ok_or_else(|| format!("cgroup {name} is not visible here"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIFIED: &str = "\
24 30 0:22 / /proc rw,nosuid - proc proc rw
35 24 0:30 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup2 rw,nsdelegate
";
    const HYBRID: &str = "\
40 31 0:37 / /sys/fs/cgroup/systemd rw,relatime - cgroup cgroup rw,name=systemd
41 31 0:38 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw
";

    #[test]
    fn mount_is_found_in_unified_and_hybrid_layouts() {
        let point = |text| parse_mountinfo(text).map(|m| m.point.display().to_string());
        assert_eq!(point(UNIFIED).as_deref(), Some("/sys/fs/cgroup"));
        assert_eq!(point(HYBRID).as_deref(), Some("/sys/fs/cgroup/unified"));
        assert_eq!(point("1 2 0:3 / /proc rw - proc proc rw"), None);
        assert_eq!(point(""), None);
        // The last mount at the standard path wins.
        let shadowed =
            format!("{HYBRID}7 1 0:30 /.. /sys/fs/cgroup rw - cgroup2 none rw\n{UNIFIED}");
        assert_eq!(parse_mountinfo(&shadowed), parse_mountinfo(UNIFIED));
    }

    #[test]
    fn names_and_directories_round_trip() {
        let host = parse_mountinfo(UNIFIED).unwrap();
        let service = host.by_name("/system.slice/berth-agent.service").unwrap();
        assert_eq!(
            service.dir,
            Path::new("/sys/fs/cgroup/system.slice/berth-agent.service")
        );
        assert_eq!(host.by_dir(&service.dir), Some(service));
        assert_eq!(host.by_dir(Path::new("/elsewhere")), None);

        // In a container, the mount shows only a subtree.
        let container = CgroupMount {
            root: "/pod7".into(),
            ..host
        };
        let inner = container.by_name("/pod7/x").unwrap();
        assert_eq!(inner.dir, Path::new("/sys/fs/cgroup/x"));
        assert_eq!(container.by_dir(&inner.dir), Some(inner));
        assert_eq!(container.by_name("/other"), None);
    }

    #[test]
    fn proc_cgroup_parser_reads_only_v2_line() {
        let text = "9:name=systemd:/\n4:memory:/a\n0::/user.slice/x.scope\n";
        assert_eq!(parse_proc_cgroup(text), Some("/user.slice/x.scope"));
        assert_eq!(parse_proc_cgroup("4:memory:/a\n"), None);
    }
}
