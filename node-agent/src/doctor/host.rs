//! Checks of the operating system: control groups, accounts, logind, containers and the clock.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use berth_api::diagnosis::Diagnosis;
use berth_api::diagnosis::Verdict::{Fault, Warning};

use crate::cgroup::hierarchy;
use crate::launch::container::Kind;
use crate::task::directories::entries;

/// Where systemd looks for a configuration, the last place first.
const SYSTEMD: [&str; 4] = [
    "usr/lib/systemd",
    "usr/local/lib/systemd",
    "run/systemd",
    "etc/systemd",
];
/// Settings of the kernel, with the value by which each forbids user namespaces.
const NO_USER_NAMESPACES: [(&str, &str); 2] = [
    ("user/max_user_namespaces", "0"),
    ("kernel/unprivileged_userns_clone", "0"),
];

/// A machine, by the root of its files.
#[derive(Clone, Copy, Debug)]
pub(super) struct Host<'a>(pub(super) &'a Path);

impl Host<'_> {
    fn read(self, file: impl AsRef<Path>) -> String {
        let file = file.as_ref();
        let file = self.0.join(file.strip_prefix("/").unwrap_or(file));
        std::fs::read_to_string(file).unwrap_or_default()
    }

    fn has(self, file: &str) -> bool {
        self.0.join(file).exists()
    }

    /// NVIDIA's display and 3D controllers that are not handed to a virtual machine.
    pub(super) fn gpus_on_bus(self) -> usize {
        let read =
            |device: &Path, name| std::fs::read_to_string(device.join(name)).unwrap_or_default();
        let is_gpu = |device: &PathBuf| {
            let is_handed_on = device
                .join("driver")
                .read_link()
                .is_ok_and(|driver| driver.ends_with("vfio-pci"));
            read(device, "vendor").trim() == "0x10de"
                && read(device, "class").starts_with("0x03")
                && !is_handed_on
        };
        entries(&self.0.join("sys/bus/pci/devices"))
            .filter(is_gpu)
            .count()
    }

    pub(super) fn diagnose(self, runtime: Option<Kind>) -> Vec<Diagnosis> {
        let mut all = vec![
            self.control_groups(),
            self.accounts(),
            self.logind(),
            self.containers(runtime),
        ];
        let has_driver = self.has("dev/nvidiactl");
        if has_driver && !self.has("dev/nvidia-uvm") && !self.has("usr/bin/nvidia-modprobe") {
            let finding =
                "/dev/nvidia-uvm is missing, and a task cannot make it, so CUDA does not start";
            all.push(Diagnosis::new(
                "driver",
                Fault,
                finding,
                "install nvidia-modprobe",
            ));
        }
        all
    }

    fn control_groups(self) -> Diagnosis {
        let check = "control groups";
        let cure = "start the kernel with systemd.unified_cgroup_hierarchy=1";
        let Some(mount) = hierarchy::mount(&self.read("proc/self/mountinfo")) else {
            let finding =
                "cgroup v2 is not available: tasks get no limits, and see the GPUs of other jobs";
            return Diagnosis::new(check, Fault, finding, cure);
        };
        let offered = self.read(mount.point.join("cgroup.controllers"));
        let lacks = |name: &&str| !offered.split_whitespace().any(|one| one == *name);
        match Vec::from_iter(["cpu", "memory", "pids"].into_iter().filter(lacks)).join(", ") {
            missing if missing.is_empty() => {
                Diagnosis::ok(check, "version 2, with cpu, memory and pids")
            }
            missing => Diagnosis::new(
                check,
                Warning,
                format!("version 2 lacks {missing}, which is not limited"),
                cure,
            ),
        }
    }

    fn accounts(self) -> Diagnosis {
        let (check, text) = ("accounts", self.read(berth_accounts::NSSWITCH));
        match berth_accounts::remote_source(&text) {
            None => Diagnosis::ok(check, "from this machine's files"),
            // Distributions name it whether it is set up or not.
            Some("sss") if !self.has("var/lib/sss/pipes/nss") => {
                let finding = "they are looked up in SSSD, which does not run";
                let cure = "`systemctl enable --now sssd`, or take `sss` out of /etc/nsswitch.conf";
                Diagnosis::new(
                    check,
                    if self.has("etc/sssd/sssd.conf") {
                        Fault
                    } else {
                        Warning
                    },
                    finding,
                    cure,
                )
            }
            Some(source) => Diagnosis::ok(
                check,
                format!("from {source}; a lock there stops no job, so revoke certificates too"),
            ),
        }
    }

    fn logind(self) -> Diagnosis {
        let check = "logind";
        if !self.has("run/systemd/system") || !self.has("run/systemd/seats") {
            return Diagnosis::ok(check, "it does not run");
        }
        let mut files = SYSTEMD
            .iter()
            .rev()
            .map(|dir| self.0.join(dir).join("logind.conf"));
        let mut drop_ins = BTreeMap::new();
        for dir in SYSTEMD {
            let files = entries(&self.0.join(dir).join("logind.conf.d"));
            let files = files.filter(|file| file.extension().is_some_and(|kind| kind == "conf"));
            drop_ins.extend(files.map(|file| (file.file_name().map(ToOwned::to_owned), file)));
        }
        let files = files
            .find(|file| file.exists())
            .into_iter()
            .chain(drop_ins.into_values());
        let texts: Vec<String> = files
            .filter_map(|file| std::fs::read_to_string(file).ok())
            .collect();
        let keys = texts
            .iter()
            .flat_map(|text| text.lines())
            .filter_map(|line| line.split_once('='));
        let value = keys.rev().find(|(key, _)| key.trim() == "RemoveIPC");
        match value.is_some_and(|(_, value)| ["no", "false", "off", "0"].contains(&value.trim())) {
            true => Diagnosis::ok(check, "it leaves shared memory alone"),
            false => Diagnosis::new(
                check,
                Fault,
                "it deletes the shared memory of running jobs when their user logs out",
                "set RemoveIPC=no below [Login] in /etc/systemd/logind.conf.d/berth.conf, and send systemd-logind a SIGHUP",
            ),
        }
    }

    fn containers(self, runtime: Option<Kind>) -> Diagnosis {
        let check = "containers";
        let Some(runtime) = runtime else {
            let finding = "no runtime is in PATH, so jobs with `image` do not come here";
            return Diagnosis::new(
                check,
                Warning,
                finding,
                "install Apptainer, podman or enroot, or set `store.runtime`",
            );
        };
        let is_set =
            |(name, value): &(&str, &str)| self.read(format!("proc/sys/{name}")).trim() == *value;
        if let Some((name, _)) = NO_USER_NAMESPACES.into_iter().find(is_set) {
            let (name, finding) = (
                name.replace('/', "."),
                "user namespaces are forbidden, and containers need them",
            );
            return Diagnosis::new(check, Fault, finding, format!("raise {name} with sysctl"));
        }
        let has_cdi = || {
            ["etc/cdi", "run/cdi"]
                .iter()
                .any(|dir| entries(&self.0.join(dir)).next().is_some())
        };
        let (finding, cure) = match runtime {
            Kind::Podman if self.has("dev/nvidiactl") && !has_cdi() => (
                "podman has no CDI specification for the GPUs",
                "`nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml`",
            ),
            Kind::Enroot
                if self.has("dev/nvidiactl") && !self.has("usr/bin/nvidia-container-cli") =>
            {
                (
                    "enroot cannot bring the driver into an image",
                    "install libnvidia-container-tools",
                )
            }
            _ => return Diagnosis::ok(check, format!("{runtime:?}").to_lowercase()),
        };
        Diagnosis::new(check, Fault, finding, cure)
    }
}

/// True if NTP or PTP keeps the kernel's clock.
#[allow(unsafe_code)]
pub(super) fn is_synchronised() -> bool {
    // SAFETY: zero is a value of the structure, and with it the call only reads the clock's state into that.
    let state = unsafe { libc::adjtimex(&mut std::mem::zeroed()) };
    !matches!(state, libc::TIME_ERROR | -1)
}

pub(super) fn clock(is_synchronised: bool) -> Diagnosis {
    match is_synchronised {
        true => Diagnosis::ok("clock", "synchronised"),
        false => Diagnosis::new(
            "clock",
            Warning,
            "not synchronised",
            "run chrony or systemd-timesyncd",
        ),
    }
}

#[cfg(test)]
mod tests {
    use berth_api::diagnosis::Verdict;

    use super::*;

    const FIT: [(&str, &str); 8] = [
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

    /// What is found on a fit machine with one file changed, or without it.
    fn found(file: &str, text: Option<&str>, runtime: Option<Kind>) -> Vec<Diagnosis> {
        let root = tempfile::tempdir().unwrap();
        let others = FIT.into_iter().filter(|(name, _)| *name != file);
        for (name, text) in others.chain(text.map(|text| (file, text))) {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let mut all = Host(root.path()).diagnose(runtime);
        all.retain(|one| one.verdict != Verdict::Ok);
        all
    }

    #[test]
    fn each_fault_of_a_host_is_named_with_its_cure() {
        let usual = Some(Kind::Apptainer);
        assert_eq!(found("", None, usual), []);
        for (file, text, runtime, named) in [
            ("proc/self/mountinfo", Some(""), usual, "cgroup v2 is not"),
            (
                "sys/fs/cgroup/cgroup.controllers",
                Some("cpuset pids"),
                usual,
                "lacks cpu, memory",
            ),
            (
                "etc/nsswitch.conf",
                Some("passwd: files sss"),
                usual,
                "SSSD",
            ),
            (
                "usr/lib/systemd/logind.conf.d/50-berth.conf",
                None,
                usual,
                "shared memory",
            ),
            (
                "etc/systemd/logind.conf.d/99-site.conf",
                Some("RemoveIPC = yes"),
                usual,
                "shared memory",
            ),
            ("usr/bin/nvidia-modprobe", None, usual, "nvidia-uvm"),
            (
                "proc/sys/user/max_user_namespaces",
                Some("0\n"),
                usual,
                "user namespaces",
            ),
            ("", None, None, "no runtime"),
            ("", None, Some(Kind::Podman), "podman"),
            ("", None, Some(Kind::Enroot), "enroot"),
        ] {
            let found = found(file, text, runtime);
            let is_named = |one: &Diagnosis| one.finding.contains(named) && !one.cure.is_empty();
            assert!(
                matches!(found.as_slice(), [one] if is_named(one)),
                "{named}: {found:?}"
            );
        }
        assert_eq!(clock(false).verdict, Warning);
    }
}
