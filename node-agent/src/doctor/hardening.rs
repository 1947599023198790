//! Checks for firewalls and execution policies. They only warn, since the site may have made exceptions for Berth.

use std::path::Path;

use berth_api::diagnosis::Diagnosis;
use berth_api::diagnosis::DiagnosisStatus::Warning;

use super::host::HostRoot;

impl HostRoot<'_> {
    pub(super) fn check_hardening(self) -> Vec<Diagnosis> {
        let mut diagnoses = Vec::from_iter(self.check_firewall());
        if self.is_running("fapolicyd") {
            let finding = "fapolicyd runs, and by default denies users' own scripts and libraries";
            let fix =
                "allow the agent's `data_dir` and users' environments in /etc/fapolicyd/rules.d";
            diagnoses.push(Diagnosis::new("fapolicyd", Warning, finding, fix));
        }
        if self.is_noexec("/var/lib/berth-agent") {
            let finding = "/var/lib/berth-agent is mounted noexec, so batch scripts, uploaded programs and `setup` cannot run from there";
            let fix = "mount it with `exec`, or set `data_dir` to another disk";
            diagnoses.push(Diagnosis::new("mounts", Warning, finding, fix));
        }
        if self.is_noexec("/tmp") {
            let finding =
                "/tmp is mounted noexec, so torch.compile cannot load what it builds there";
            let fix = "set `isolation.private_tmp`, or TMPDIR in such jobs";
            diagnoses.push(Diagnosis::new("mounts", Warning, finding, fix));
        }
        diagnoses
    }

    fn check_firewall(self) -> Option<Diagnosis> {
        let ufw = self.read("etc/ufw/ufw.conf");
        let (name, command) = if self.is_running("firewalld") {
            (
                "firewalld",
                "firewall-cmd --permanent --zone=trusted --add-source=SUBNET && firewall-cmd --reload",
            )
        } else if ufw.lines().any(|line| line == "ENABLED=yes") {
            ("ufw", "ufw allow from SUBNET")
        } else {
            return None;
        };
        let finding = format!(
            "{name} is on, and by default blocks agents and jobs on other nodes; its rules were not checked"
        );
        let fix =
            format!("admit the cluster's network, since NCCL and MPI use any port: `{command}`");
        Some(Diagnosis::new("firewall", Warning, finding, fix))
    }

    /// systemd keeps a dangling link for each unit that runs.
    fn is_running(self, service: &str) -> bool {
        let link = format!("run/systemd/units/invocation:{service}.service");
        self.0.join(link).symlink_metadata().is_ok()
    }

    fn is_noexec(self, dir: &str) -> bool {
        let mut longest = 0;
        let mut is_noexec = false;
        for line in self.read("proc/self/mounts").lines() {
            let fields: Vec<&str> = line.split(' ').collect();
            if let [_, point, _, options, ..] = fields[..]
                && Path::new(dir).starts_with(point)
                && point.len() >= longest
            {
                longest = point.len();
                is_noexec = options.split(',').any(|option| option == "noexec");
            }
        }
        is_noexec
    }
}
