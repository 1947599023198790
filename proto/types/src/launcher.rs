//! How a framework starts on the workers of a job. The job keeps the template, and the leader fills it for each attempt.

use serde::{Deserialize, Serialize};

use crate::job::name_faults;
use crate::{Fault, JobSpec};

/// Most bytes of a launcher's texts.
pub const MAX_TEMPLATE_BYTES: usize = 24 * 1024;

/// A launcher as it was when its job was submitted. Its texts are scripts for bash; one that is empty is not there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launcher {
    /// For people; nothing depends on it.
    pub name: String,
    /// First words of a command that mean nothing here, such as `python` before a script.
    pub drops: Vec<String>,
    /// Runs at the beginning of each worker's script, for variables and files.
    pub prepare: String,
    /// A service on the first worker. With one, the command runs on that worker alone.
    pub first: String,
    /// Runs on every worker as soon as `ready` is true.
    pub each: String,
    /// True once the service can be used; if empty, once something listens on `MASTER_PORT`.
    pub ready: String,
    /// What the job's command becomes; `{command}` stands for it.
    pub command: String,
    /// Programs that call `ssh` reach the other workers.
    pub ssh: bool,
}

impl Launcher {
    /// True if the first worker runs the command, and the others serve it.
    pub fn has_head(&self) -> bool {
        !self.first.is_empty()
    }

    fn scripts(&self) -> [&String; 5] {
        [
            &self.prepare,
            &self.first,
            &self.each,
            &self.ready,
            &self.command,
        ]
    }

    /// True if one of its scripts has the name of this variable.
    pub fn mentions(&self, variable: &str) -> bool {
        self.scripts()
            .iter()
            .any(|script| script.contains(variable))
    }

    pub(crate) fn text_faults(&self, faults: &mut Vec<Fault>) {
        name_faults("launcher.name", &self.name, faults);
        let texts = || self.scripts().into_iter().chain(&self.drops);
        let bytes: usize = texts().map(|text| text.len() + 1).sum();
        if bytes > MAX_TEMPLATE_BYTES {
            let what = format!("its texts take {bytes} bytes");
            let hint = format!("at most {MAX_TEMPLATE_BYTES}; put long scripts into files");
            faults.push(Fault::new("launcher", what, hint));
        }
        if texts().any(|text| text.contains('\0')) {
            faults.push(Fault::new("launcher", "contains a NUL byte", "remove it"));
        }
        if !self.has_head() && (!self.each.is_empty() || !self.ready.is_empty()) {
            let what = "`each` and `ready` belong to `first`, which is not there";
            faults.push(Fault::new("launcher", what, "add `first`, or drop them"));
        }
    }

    /// What is wrong with the launcher of a whole job.
    pub(crate) fn faults(&self, spec: &JobSpec, faults: &mut Vec<Fault>) {
        self.text_faults(faults);
        if !self.has_head() {
            return;
        }
        if let Some(head) = spec.groups.first().filter(|head| head.max_workers > 1) {
            let what = format!("{} to {} workers", head.min_workers, head.max_workers);
            let hint = "the first group has one worker, on which the command runs";
            faults.push(Fault::new("groups[0].workers", what, hint));
        }
        for (index, group) in spec.groups.iter().enumerate().skip(1) {
            if !group.command.is_empty() && !group.has_own_world() {
                let at = format!("groups[{index}].command");
                let hint = "drop it: the launcher says what the other groups run";
                faults.push(Fault::new(at, "given beside `launcher`", hint));
            }
        }
    }
}

impl JobSpec {
    /// True if its launcher starts a service on the first worker.
    pub fn has_head(&self) -> bool {
        self.launcher.as_deref().is_some_and(Launcher::has_head)
    }

    /// Gives the head of a launcher a group of its own, with which the job ends. Changes nothing when it is repeated.
    pub fn arrange_head(&mut self) {
        if !self.has_head() {
            return;
        }
        if let [head] = self.groups.as_mut_slice()
            && (1..=head.max_workers).contains(&head.min_workers)
        {
            let mut others = head.clone();
            "head".clone_into(&mut head.name);
            (head.min_workers, head.max_workers) = (1, 1);
            head.sizes.clear();
            if others.max_workers > 1 {
                if others.name == head.name {
                    "worker".clone_into(&mut others.name);
                }
                others.min_workers = (others.min_workers - 1).max(1);
                others.max_workers -= 1;
                others.sizes.retain(|size| *size > 1);
                others.sizes.iter_mut().for_each(|size| *size -= 1);
                others.min_workers =
                    (others.min_workers).max(others.sizes.first().copied().unwrap_or(0));
                others.command.clear();
                self.groups.push(others);
            }
        }
        if let Some(head) = self.groups.first_mut() {
            // The job is nothing without it, whatever `gang` says of the others.
            head.gang = true;
            self.ends_with.get_or_insert_with(|| head.name.clone());
        }
    }
}
