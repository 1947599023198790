//! Checks of the operating system: GPUs on the PCI bus, device files, cgroups, accounts, logind, containers and the
//! clock.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use berth_api::diagnosis::Diagnosis;
use berth_api::diagnosis::DiagnosisStatus::{Failed, Warning};

use crate::cgroup::hierarchy;
use crate::launch::container::RuntimeKind;
use crate::task::directories::entries;

const NVIDIA_PCI_VENDOR: &str = "0x10de";
const DISPLAY_PCI_CLASS: &str = "0x03";
/// In ascending order of precedence.
const SYSTEMD_CONFIG_DIRS: [&str; 4] = [
    "usr/lib/systemd",
    "usr/local/lib/systemd",
    "run/systemd",
    "etc/systemd",
];
/// Sysctls, each with the value that disables user namespaces.
const NO_USER_NAMESPACES: [(&str, &str); 2] = [
    ("user/max_user_namespaces", "0"),
    ("kernel/unprivileged_userns_clone", "0"),
];
const APPARMOR_RESTRICTION: &str = "proc/sys/kernel/apparmor_restrict_unprivileged_userns";

/// The file system root of the host to check.
#[derive(Clone, Copy, Debug)]
pub(super) struct HostRoot<'a>(pub(super) &'a Path);

impl HostRoot<'_> {
    /// Reads a file under this root, even if its path is absolute. An unreadable file counts as empty.
    pub(super) fn read(self, file: impl AsRef<Path>) -> String {
        let file = file.as_ref();
        let file = self.0.join(file.strip_prefix("/").unwrap_or(file));
        std::fs::read_to_string(file).unwrap_or_default()
    }

    pub(super) fn exists(self, file: &str) -> bool {
        self.0.join(file).exists()
    }

    /// Counts NVIDIA display and 3D controllers that are not passed through to a virtual machine.
    pub(super) fn gpus_on_bus(self) -> usize {
        let read =
            |device: &Path, name| std::fs::read_to_string(device.join(name)).unwrap_or_default();
        let is_gpu = |device: &PathBuf| {
            let is_passthrough = device
                .join("driver")
                .read_link()
                .is_ok_and(|driver| driver.ends_with("vfio-pci"));
            read(device, "vendor").trim() == NVIDIA_PCI_VENDOR
                && read(device, "class").starts_with(DISPLAY_PCI_CLASS)
                && !is_passthrough
        };
        entries(&self.0.join("sys/bus/pci/devices"))
            .filter(is_gpu)
            .count()
    }

    pub(super) fn diagnose(self, runtime: Option<RuntimeKind>) -> Vec<Diagnosis> {
        let mut diagnoses = vec![
            self.check_cgroups(),
            self.check_accounts(),
            self.check_logind(),
            self.check_containers(runtime),
        ];
        diagnoses.extend(self.check_hardening());
        let has_driver = self.exists("dev/nvidiactl");
        if has_driver && !self.exists("dev/nvidia-uvm") && !self.exists("usr/bin/nvidia-modprobe") {
            let finding =
                "/dev/nvidia-uvm is missing, and a task cannot make it, so CUDA does not start";
            let fix = "install nvidia-modprobe";
            diagnoses.push(Diagnosis::new("driver", Failed, finding, fix));
        }
        diagnoses
    }

    fn check_cgroups(self) -> Diagnosis {
        let check = "control groups";
        let fix = if self.exists("usr/sbin/grubby") {
            "`grubby --update-kernel=ALL --args=systemd.unified_cgroup_hierarchy=1`, and reboot"
        } else {
            "add systemd.unified_cgroup_hierarchy=1 to GRUB_CMDLINE_LINUX in /etc/default/grub, run `update-grub`, and reboot"
        };
        let Some(mount) = hierarchy::parse_mountinfo(&self.read("proc/self/mountinfo")) else {
            let finding =
                "cgroup v2 is not available: tasks get no limits on CPUs, memory or processes";
            return Diagnosis::new(check, Failed, finding, fix);
        };
        let available = self.read(mount.point.join("cgroup.controllers"));
        let mut missing = vec!["cpu", "memory", "pids"];
        missing.retain(|&name| !available.split_whitespace().any(|offered| offered == name));
        if missing.is_empty() {
            return Diagnosis::ok(check, "version 2, with cpu, memory and pids");
        }
        let missing = missing.join(", ");
        let finding = format!("version 2 lacks {missing}, which is not limited");
        Diagnosis::new(check, Warning, finding, fix)
    }

    fn check_accounts(self) -> Diagnosis {
        let check = "accounts";
        let text = self.read(berth_accounts::NSSWITCH_PATH);
        match berth_accounts::remote_source(&text) {
            None => Diagnosis::ok(check, "from this machine's files"),
            // Distributions list `sss` whether or not SSSD is set up.
            Some("sss") if !self.exists("var/lib/sss/pipes/nss") => {
                let finding = "they are looked up in SSSD, which does not run";
                let fix = "`systemctl enable --now sssd`, or take `sss` out of /etc/nsswitch.conf";
                let is_configured = self.exists("etc/sssd/sssd.conf");
                let status = if is_configured { Failed } else { Warning };
                Diagnosis::new(check, status, finding, fix)
            }
            Some(source) => Diagnosis::ok(
                check,
                format!("from {source}; a lock there stops no job, so revoke certificates too"),
            ),
        }
    }

    fn check_logind(self) -> Diagnosis {
        let check = "logind";
        if !self.exists("run/systemd/system") || !self.exists("run/systemd/seats") {
            return Diagnosis::ok(check, "it does not run");
        }
        let mut remove_ipc = self.logind_setting("RemoveIPC");
        // Red Hat builds logind with another default, which its file shows in a comment.
        if remove_ipc.is_none() && self.exists("etc/redhat-release") {
            remove_ipc = self.logind_setting("#RemoveIPC");
        }
        if matches!(remove_ipc.as_deref(), Some("no" | "false" | "off" | "0")) {
            return Diagnosis::ok(check, "it leaves shared memory alone");
        }
        let finding = "it deletes the shared memory of running jobs when their user logs out";
        let fix = "set RemoveIPC=no below [Login] in /etc/systemd/logind.conf.d/berth.conf, and send systemd-logind a SIGHUP";
        Diagnosis::new(check, Failed, finding, fix)
    }

    /// Reads the main file and then the drop-ins in order of their names. The last assignment wins.
    fn logind_setting(self, name: &str) -> Option<String> {
        let main_file = SYSTEMD_CONFIG_DIRS
            .iter()
            .map(|dir| self.0.join(dir).join("logind.conf"))
            .rfind(|file| file.exists());
        // Keyed by file name: a drop-in replaces one of the same name in a directory of lower precedence.
        let mut drop_ins = BTreeMap::new();
        for dir in SYSTEMD_CONFIG_DIRS {
            let files = entries(&self.0.join(dir).join("logind.conf.d"));
            let files = files.filter(|file| file.extension().is_some_and(|kind| kind == "conf"));
            drop_ins.extend(files.map(|file| (file.file_name().map(ToOwned::to_owned), file)));
        }

        let mut setting = None;
        for file in main_file.into_iter().chain(drop_ins.into_values()) {
            for line in std::fs::read_to_string(file).unwrap_or_default().lines() {
                if let Some((key, value)) = line.split_once('=')
                    && key.trim() == name
                {
                    setting = Some(value.trim().to_owned());
                }
            }
        }
        setting
    }

    fn check_containers(self, runtime: Option<RuntimeKind>) -> Diagnosis {
        let check = "containers";
        let Some(runtime) = runtime else {
            let finding = "no runtime is in PATH, so jobs with `image` do not come here";
            let fix = "install Apptainer, podman or enroot, or set `store.runtime`";
            return Diagnosis::new(check, Warning, finding, fix);
        };
        let is_set =
            |(name, value): &(&str, &str)| self.read(format!("proc/sys/{name}")).trim() == *value;
        if let Some((name, _)) = NO_USER_NAMESPACES.into_iter().find(is_set) {
            let name = name.replace('/', ".");
            let finding = "user namespaces are forbidden, and containers need them";
            return Diagnosis::new(check, Failed, finding, format!("raise {name} with sysctl"));
        }

        let name = format!("{runtime:?}").to_lowercase();
        let has_driver = self.exists("dev/nvidiactl");
        let has_cdi = || {
            ["etc/cdi", "run/cdi"]
                .iter()
                .any(|dir| entries(&self.0.join(dir)).next().is_some())
        };
        let (finding, fix) = match runtime {
            RuntimeKind::Podman if has_driver && !has_cdi() => (
                "podman has no CDI specification for the GPUs",
                "`nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml`",
            ),
            RuntimeKind::Enroot if has_driver && !self.exists("usr/bin/nvidia-container-cli") => (
                "enroot cannot bring the driver into an image",
                "install libnvidia-container-tools",
            ),
            // Only a warning, since a setuid runtime needs no user namespaces.
            _ if self.is_restricted_by_apparmor(&name) => {
                let finding = format!(
                    "AppArmor restricts user namespaces, and no profile allows them to {name}"
                );
                let fix = "give it a profile with the rule `userns,` in /etc/apparmor.d, or set kernel.apparmor_restrict_unprivileged_userns=0 with sysctl";
                return Diagnosis::new(check, Warning, finding, fix);
            }
            _ => return Diagnosis::ok(check, name),
        };
        Diagnosis::new(check, Failed, finding, fix)
    }

    /// Ubuntu 24.04 allows user namespaces only to programs whose profile says so.
    fn is_restricted_by_apparmor(self, program: &str) -> bool {
        let allows = |file: PathBuf| {
            let profile = std::fs::read_to_string(file).unwrap_or_default();
            profile.contains(program) && profile.contains("userns")
        };
        self.read(APPARMOR_RESTRICTION).trim() == "1"
            && !entries(&self.0.join("etc/apparmor.d")).any(allows)
    }
}

/// Whether NTP or PTP disciplines the kernel's clock.
#[allow(unsafe_code)]
pub(super) fn is_synchronised() -> bool {
    // SAFETY: an all-zero `timex` is valid, and makes the call only read the clock's state into it.
    let state = unsafe { libc::adjtimex(&mut std::mem::zeroed()) };
    !matches!(state, libc::TIME_ERROR | -1)
}

pub(super) fn check_clock(is_synchronised: bool) -> Diagnosis {
    if is_synchronised {
        Diagnosis::ok("clock", "synchronised")
    } else {
        let fix = "run chrony or systemd-timesyncd";
        Diagnosis::new("clock", Warning, "not synchronised", fix)
    }
}

#[cfg(test)]
mod tests {
    use berth_api::diagnosis::DiagnosisStatus;

    use super::*;

    const HEALTHY_HOST: [(&str, &str); 8] = [
        (
            "proc/self/mountinfo",
            "35 24 0:30 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n",
        ),
        (
            "sys/fs/cgroup/cgroup.controllers",
            "cpuset cpu io memory pids\n",
        ),
        ("etc/nsswitch.conf", "passwd: files systemd\n"),
        ("run/systemd/seats", ""),
        ("run/systemd/system", ""),
        (
            "usr/lib/systemd/logind.conf.d/50-berth.conf",
            "[Login]\nRemoveIPC=no\n",
        ),
        ("dev/nvidiactl", ""),
        ("usr/bin/nvidia-modprobe", ""),
    ];

    /// Returns the problems found on a healthy host after `file` is set to `text`, or removed if that is `None`. An
    /// empty `file` leaves the host unchanged.
    fn diagnose_with(
        file: &str,
        text: Option<&str>,
        runtime: Option<RuntimeKind>,
    ) -> Vec<Diagnosis> {
        let root = tempfile::tempdir().unwrap();
        let others = HEALTHY_HOST.into_iter().filter(|(name, _)| *name != file);
        for (name, text) in others.chain(text.map(|text| (file, text))) {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let mut diagnoses = HostRoot(root.path()).diagnose(runtime);
        diagnoses.retain(|problem| problem.verdict != DiagnosisStatus::Ok);
        diagnoses
    }

    #[test]
    fn host_problems_are_diagnosed_with_fix() {
        let apptainer = Some(RuntimeKind::Apptainer);
        assert_eq!(diagnose_with("", None, apptainer), []);
        for (file, text, runtime, expected) in [
            (
                "proc/self/mountinfo",
                Some(""),
                apptainer,
                "cgroup v2 is not",
            ),
            (
                "sys/fs/cgroup/cgroup.controllers",
                Some("cpuset pids"),
                apptainer,
                "lacks cpu, memory",
            ),
            (
                "etc/nsswitch.conf",
                Some("passwd: files sss"),
                apptainer,
                "SSSD",
            ),
            (
                "usr/lib/systemd/logind.conf.d/50-berth.conf",
                None,
                apptainer,
                "shared memory",
            ),
            (
                "etc/systemd/logind.conf.d/99-site.conf",
                Some("RemoveIPC = yes"),
                apptainer,
                "shared memory",
            ),
            ("usr/bin/nvidia-modprobe", None, apptainer, "nvidia-uvm"),
            (
                "proc/sys/user/max_user_namespaces",
                Some("0\n"),
                apptainer,
                "user namespaces",
            ),
            (APPARMOR_RESTRICTION, Some("1\n"), apptainer, "AppArmor"),
            ("", None, None, "no runtime"),
            ("", None, Some(RuntimeKind::Podman), "podman"),
            ("", None, Some(RuntimeKind::Enroot), "enroot"),
        ] {
            let problems = diagnose_with(file, text, runtime);
            let is_expected =
                |problem: &Diagnosis| problem.finding.contains(expected) && !problem.fix.is_empty();
            assert!(
                matches!(problems.as_slice(), [problem] if is_expected(problem)),
                "{expected}: {problems:?}"
            );
        }
    }

    #[test]
    fn hardening_is_a_warning() {
        let mounts = "a / xfs rw 0 0\nb /var xfs rw,noexec 0 0\n";
        let apptainer = Some(RuntimeKind::Apptainer);
        for (file, text, expected) in [
            (
                "run/systemd/units/invocation:firewalld.service",
                "",
                "firewalld",
            ),
            (
                "run/systemd/units/invocation:fapolicyd.service",
                "",
                "fapolicyd",
            ),
            ("etc/ufw/ufw.conf", "ENABLED=yes\n", "ufw"),
            ("proc/self/mounts", mounts, "batch scripts"),
            (
                "proc/self/mounts",
                "a /tmp tmpfs noexec 0 0",
                "torch.compile",
            ),
        ] {
            let problems = diagnose_with(file, Some(text), apptainer);
            assert_eq!(problems.len(), 1, "{expected}");
            assert_eq!(problems[0].verdict, Warning);
            assert!(problems[0].finding.contains(expected), "{problems:?}");
        }
        let mounts = format!("{mounts}c /var/lib xfs rw 0 0\n");
        assert_eq!(
            diagnose_with("proc/self/mounts", Some(&mounts), apptainer),
            []
        );
    }

    #[test]
    fn unsynchronised_clock_is_a_warning() {
        assert_eq!(check_clock(false).verdict, Warning);
    }
}
