//! What there is to say of a row, under the names that `squeue --Format` has for it.

use berth_types::output_pattern::{NO_INDEX, Placeholders};
use berth_types::slurm_env::{self, CLUSTER_NAME, USUAL_QOS};
use berth_types::{HeldFor, Layout, MILLI, NodeShare, When, hostlist};

use super::Site;
use super::rows::{Row, STATES};
use super::units::{or, short_span, size};
use crate::job::absolute;
use crate::values::signal_text;

pub(super) const NULL: &str = "(null)";
pub(super) const NONE: &str = "N/A";

impl Row<'_> {
    pub(super) fn layout(&self) -> Layout {
        let first = self
            .groups()
            .next()
            .and_then(|(group, _)| group.layout.as_deref());
        first.cloned().unwrap_or_default()
    }

    /// What it has or needs on all nodes.
    pub(super) fn total(&self) -> NodeShare {
        self.groups()
            .fold(NodeShare::default(), |sum, (group, workers)| NodeShare {
                cpus: sum.cpus.saturating_add(
                    group
                        .resources
                        .millicpu
                        .div_ceil(MILLI)
                        .saturating_mul(workers),
                ),
                gpus: sum
                    .gpus
                    .saturating_add(self.job.spec.gpus_of(group, workers)),
                mem_bytes: sum
                    .mem_bytes
                    .saturating_add(group.resources.mem_bytes.saturating_mul(workers.into())),
            })
    }

    pub(super) fn node_count(&self) -> u32 {
        let needs = |(group, workers): (&berth_types::GroupSpec, u32)| {
            workers.div_ceil(
                Some(group.resources.per_node)
                    .filter(|most| *most > 0)
                    .unwrap_or(workers.max(1)),
            )
        };
        match self.nodes().len() {
            0 => self.groups().map(needs).sum(),
            has => u32::try_from(has).unwrap_or(u32::MAX),
        }
    }

    pub(super) fn task_count(&self) -> u32 {
        let tasks = |(group, workers): (&berth_types::GroupSpec, u32)| {
            group
                .layout
                .as_ref()
                .and_then(|own| own.tasks_on(workers))
                .unwrap_or(workers)
        };
        self.groups().map(tasks).sum()
    }

    pub(super) fn elapsed_s(&self, site: &Site) -> u64 {
        self.run().map_or(0, |run| {
            (run.ended_ms.unwrap_or(site.now_ms) / 1_000).saturating_sub(run.started_ms / 1_000)
        })
    }

    /// When it began, or is expected to.
    pub(super) fn start_ms(&self) -> Option<u64> {
        let begin_ms = Some(self.job.spec.starts.begin_ms).filter(|ms| *ms > 0);
        let expected = self
            .job
            .expected
            .map(|own| own.at_ms)
            .or(begin_ms)
            .filter(|_| !self.is_over());
        self.run().map(|run| run.started_ms).or(expected)
    }

    /// When it ended, or will at the latest.
    pub(super) fn end_ms(&self) -> Option<u64> {
        let limit_ms = Some(self.job.spec.time_limit_ms).filter(|ms| *ms > 0);
        let ended_ms = self
            .run()
            .and_then(|run| run.ended_ms)
            .or(self.job.ended_ms);
        ended_ms.or_else(|| Some(self.start_ms()? + limit_ms?))
    }

    pub(super) fn is_held(&self) -> bool {
        self.job.reason.starts_with("JobHeld")
    }

    pub(super) fn eligible_ms(&self) -> Option<u64> {
        let job = self.job;
        let is_blocked = self.is_held() || job.reason.starts_with("Dependency");
        let ms = job
            .submitted_ms
            .max(job.spec.starts.begin_ms)
            .max(job.unblocked_ms);
        (!is_blocked).then_some(ms)
    }

    /// Slurm's begin at 1, and 0 means held.
    pub(super) fn priority(&self) -> u32 {
        if self.is_held() {
            0
        } else {
            self.job.spec.priority.max(1).unsigned_abs()
        }
    }

    pub(super) fn reason(&self) -> String {
        match (self.job.reason.as_str(), self.exit()) {
            ("NonZeroExitCode", (_, signal @ 1..)) => {
                format!("RaisedSignal:{signal}({})", signal_text(signal))
            }
            (
                "" | "Completed" | "Cancelled" | "IdleGpus" | berth_types::slurm_job::EPILOG_REASON,
                _,
            ) => "None".to_owned(),
            ("Policy" | "Alarm", _) => "Priority".to_owned(),
            ("Image", _) => "Prolog".to_owned(),
            (reason, _) => reason.to_owned(),
        }
    }

    fn dependency(&self) -> String {
        let told = |own: &berth_types::Dependency| {
            let delay = match self.job.spec.starts.delay_ms.div_ceil(60_000) {
                minutes @ 1.. if own.when == When::Started => format!("+{minutes}"),
                _ => String::new(),
            };
            let is_lost = self.job.reason == "DependencyNeverSatisfied";
            format!(
                "{}:{}{delay}({})",
                crate::dependency::kind(own.when),
                own.job,
                if is_lost { "failed" } else { "unfulfilled" }
            )
        };
        match self.job.spec.starts.one_at_a_time
            && self.job.spec.starts.after.is_empty()
            && !self.job.waits_for.is_empty()
        {
            true => "singleton(unfulfilled)".to_owned(),
            false => Vec::from_iter(self.job.waits_for.iter().map(told)).join(
                if self.job.spec.starts.one_of {
                    "?"
                } else {
                    ","
                },
            ),
        }
    }

    pub(super) fn work_dir(&self) -> &str {
        let spec = &self.job.spec;
        Some(&spec.work_dir)
            .filter(|dir| !dir.is_empty())
            .or(spec.origin.as_ref().map(|own| &own.directory))
            .map_or("", String::as_str)
    }

    /// The pattern of its standard output, or of its errors if they have one.
    pub(super) fn output(&self, errors: bool) -> String {
        let own = self
            .job
            .spec
            .setup
            .as_ref()
            .map(|own| if errors { &own.error } else { &own.output });
        own.filter(|own| !own.is_empty())
            .map(|own| absolute(own, self.work_dir()))
            .unwrap_or_default()
    }

    pub(super) fn filled(&self, pattern: &str) -> String {
        let (job, nodes) = (self.job, self.nodes());
        let names = Placeholders {
            job: job.id.0,
            name: &job.spec.name,
            user: &job.spec.user,
            array: self.array_id().unwrap_or(job.id).0,
            index: self.index().unwrap_or(NO_INDEX),
            node: nodes.first().copied().unwrap_or("%N"),
            ..Placeholders::default()
        };
        names.fill(pattern).unwrap_or_else(|_| pattern.to_owned())
    }

    /// `gres/gpu:a100:2`; empty for 0.
    fn gres(&self, count: u32, between: char) -> String {
        let model = self
            .groups()
            .next()
            .and_then(|(group, _)| group.resources.gpu_types.first());
        match (count, model) {
            (0, _) => String::new(),
            (_, Some(model)) => format!("gres/gpu:{model}{between}{count}"),
            (_, None) => format!("gres/gpu{between}{count}"),
        }
    }

    pub(super) fn tres(&self, site: &Site) -> String {
        let total = self.total();
        let memory = if total.mem_bytes > 0 {
            format!(",mem={}", size(total.mem_bytes, site.keeps_units))
        } else {
            String::new()
        };
        let gpus = if total.gpus > 0 {
            format!(",gres/gpu={}", total.gpus)
        } else {
            String::new()
        };
        format!(
            "cpu={0}{memory},node={1},billing={0}{gpus}",
            total.cpus,
            self.node_count()
        )
    }

    /// All that a pending job may start in.
    fn partition(&self) -> String {
        let spec = &self.job.spec;
        match self.component {
            Some(at) => spec.names_of(at).1.to_owned(),
            None if spec.has_several_queues() && self.state() == "PENDING" => {
                Vec::from_iter(spec.queues()).join(",")
            }
            None => spec.queue.clone(),
        }
    }

    fn requested_nodes(&self) -> Option<&Vec<String>> {
        let groups = &self.job.spec.requested.as_ref()?.groups;
        Some(&groups.get(self.component.unwrap_or(0))?.nodes)
    }

    /// What it has for a name, and empty for what it has not.
    pub(super) fn bare(&self, site: &Site, name: &str) -> String {
        let (job, spec) = (self.job, &*self.job.spec);
        let group = || self.groups().next().map(|(group, _)| group);
        let folded = |names: Option<&Vec<String>>| {
            hostlist::fold(names.into_iter().flatten().map(String::as_str))
        };
        match name {
            "JobArrayId" => self.id(),
            "JobId" => job.id.to_string(),
            "ArrayJobId" => self.array_id().unwrap_or(job.id).to_string(),
            "ArrayTaskId" => self.tasks().unwrap_or_default(),
            "HetJobId" | "HetJobIdSet" => self
                .component
                .map(|_| job.id.to_string())
                .unwrap_or_default(),
            "HetJobOffset" => self.component.map(|at| at.to_string()).unwrap_or_default(),
            "Name" => self
                .component
                .map_or(&*spec.name, |at| spec.names_of(at).0)
                .to_owned(),
            "Partition" => self.partition(),
            "Cluster" => CLUSTER_NAME.to_owned(),
            "UserName" => spec.user.clone(),
            "UserId" => site.account_field(&spec.user, |ids| ids.uid.to_string()),
            "GroupId" => site.account_field(&spec.user, |ids| ids.gid.to_string()),
            "GroupName" => site.account_field(&spec.user, |ids| ids.group.clone()),
            "Account" => slurm_env::account(spec).to_owned(),
            "QOS" => or(spec.booked(|own| &own.qos), USUAL_QOS),
            "Comment" => spec.booked(|own| &own.comment).to_owned(),
            "WCKey" => spec.booked(|own| &own.wckey).to_owned(),
            "Reservation" => spec.booked(|own| &own.reservation).to_owned(),
            "State" => self.state().to_owned(),
            "StateCompact" => STATES
                .iter()
                .find(|(long, _)| *long == self.state())
                .map_or("", |(_, short)| short)
                .to_owned(),
            "Reason" => self.reason(),
            "ReasonList"
                if ["PENDING", "FAILED", "TIMEOUT", "OUT_OF_MEMORY"].contains(&self.state()) =>
            {
                ["(", &self.reason(), ")"].concat()
            }
            "NodeList" | "ReasonList" => self.node_list(),
            "NumNodes" | "MaxNodes" => self.node_count().to_string(),
            "BatchHost" => self.nodes().first().copied().unwrap_or_default().to_owned(),
            "AllocNodes" => spec
                .batch
                .as_ref()
                .map(|own| own.submit_host.clone())
                .unwrap_or_default(),
            "ReqNodes" => folded(self.requested_nodes().or(group().map(|group| &group.nodes))),
            "ExcNodes" => folded(group().map(|own| &own.exclude_nodes)),
            "Dependency" => self.dependency(),
            _ => self
                .of_script(name)
                .or_else(|| self.of_options(site, name))
                .or_else(|| self.amount(site, name))
                .unwrap_or_else(|| self.time(site, name)),
        }
    }

    fn of_script(&self, name: &str) -> Option<String> {
        let (job, spec) = (self.job, &*self.job.spec);
        let group = || self.groups().next().map(|(group, _)| group);
        Some(match name {
            "BatchFlag" => u8::from(
                spec.batch
                    .as_ref()
                    .is_none_or(|own| own.held_for == HeldFor::Script),
            )
            .to_string(),
            "Requeue" => u8::from(spec.restart.requeue != Some(false)).to_string(),
            "RestartCnt" => self
                .earlier
                .unwrap_or(
                    job.past
                        .len()
                        .saturating_sub(usize::from(job.state.is_final())),
                )
                .to_string(),
            "Priority" => format!("{:.14}", f64::from(self.priority()) / f64::from(u32::MAX)),
            "PriorityLong" => self.priority().to_string(),
            "Nice" => spec.own_priority().min(0).unsigned_abs().to_string(),
            "OfQos" => spec.qos_priority().to_string(),
            "exit_code" => format!("{}:{}", self.exit().0, self.exit().1),
            "DerivedEC" => format!("{}:{}", self.derived_exit().0, self.derived_exit().1),
            "Command" => group()
                .and_then(|own| own.command.first())
                .filter(|own| !["wrap", "sbatch"].contains(&own.as_str()))
                // Scripts find their own directory by it.
                .map(|own| match &spec.origin {
                    Some(origin) if spec.is_held_for(HeldFor::Script) => {
                        absolute(own, &origin.directory)
                    }
                    _ => own.clone(),
                })
                .unwrap_or_default(),
            "WorkDir" => self.work_dir().to_owned(),
            "StdOut" => self.output(false),
            "StdErr" => self.output(true),
            _ => return None,
        })
    }

    /// An option that is only recorded.
    fn recorded(&self, name: &str) -> Option<&str> {
        let mut all = self.job.spec.batch.as_ref()?.options.iter();
        let found = all.find(|option| {
            option.name == name && option.component as usize == self.component.unwrap_or(0)
        });
        Some(&found?.value)
    }

    pub(super) fn deadline_ms(&self) -> Option<u64> {
        Some(self.job.spec.batch.as_ref()?.deadline_ms).filter(|ms| *ms > 0)
    }

    pub(super) fn min_time_s(&self) -> Option<u64> {
        Some(self.job.spec.batch.as_ref()?.min_time_ms / 1_000).filter(|seconds| *seconds > 0)
    }

    pub(super) fn scratch_bytes(&self) -> u64 {
        self.groups().next().map_or(0, |(group, _)| {
            group
                .resources
                .counted
                .get(berth_types::custom_resources::SCRATCH)
        })
    }

    /// The pattern of its standard input.
    pub(super) fn input(&self) -> String {
        let file = self
            .job
            .spec
            .batch
            .as_ref()
            .map_or("", |batch| &batch.input);
        absolute(&or(file, "/dev/null"), self.work_dir())
    }

    fn of_options(&self, site: &Site, name: &str) -> Option<String> {
        let behind = |start: &str, option: &str| Some(format!("{start}{}", self.recorded(option)?));
        match name {
            "Deadline" => Some(site.time_or(self.deadline_ms(), NONE)),
            "MinTime" => Some(short_span(self.min_time_s().unwrap_or(0))),
            "MinTmpDisk" => Some(size(self.scratch_bytes(), site.keeps_units)),
            "StdIn" => Some(self.input()),
            "Contiguous" => Some(u8::from(self.recorded("contiguous").is_some()).to_string()),
            "OverSubscribe" if !self.layout().whole_nodes => behind("YES", "oversubscribe"),
            "Extra" | "Network" | "Prefer" => behind("", &name.to_lowercase()),
            "tres-bind" => behind("", "tres-bind").or_else(|| behind("gres/gpu:", "gpu-bind")),
            "tres-freq" => behind("gpu:", "gpu-freq"),
            "tres-per-socket" => behind("gres/gpu:", "gpus-per-socket"),
            _ => None,
        }
    }

    fn amount(&self, site: &Site, name: &str) -> Option<String> {
        if !(name.contains("CPU")
            || name.starts_with(['N', 'M', 'O', 'F'])
            || name.contains("tres"))
        {
            return None;
        }
        let (layout, resources) = (self.layout(), &self.groups().next()?.0.resources);
        Some(match name {
            "NumCPUs" | "MaxCPUs" => self.total().cpus.to_string(),
            "NumTasks" => self.task_count().to_string(),
            "CPUsPerTask" => layout.cpus_per_task.max(1).to_string(),
            "MinCPUs" => (layout.cpus_per_task.max(1) * layout.tasks_per_node.max(1))
                .max(layout.cpus_per_node)
                .to_string(),
            "NTPerNode" => layout.tasks_per_node.to_string(),
            "MinMemory" => size(
                [layout.mem_per_cpu_bytes, layout.mem_per_gpu_bytes]
                    .into_iter()
                    .find(|own| *own > 0)
                    .unwrap_or(resources.mem_bytes),
                site.keeps_units,
            ),
            "OverSubscribe" => if layout.whole_nodes { "NO" } else { "OK" }.to_owned(),
            "Feature" => layout.features.join("|"),
            "tres-alloc" => self.tres(site),
            "tres-per-job" => self.gres(layout.gpus, ':'),
            "tres-per-node" if self.job.spec.batch.is_none() => {
                self.gres(self.total().gpus.div_ceil(self.node_count().max(1)), ':')
            }
            "tres-per-node" => self.gres(layout.gpus_per_node, ':'),
            "tres-per-task" => {
                let cpus =
                    (layout.cpus_per_task > 0).then(|| format!("cpu={}", layout.cpus_per_task));
                Vec::from_iter(cpus.into_iter().chain(
                    (layout.gpus_per_task > 0).then(|| self.gres(layout.gpus_per_task, '=')),
                ))
                .join(",")
            }
            "cpus-per-tres" if layout.cpus_per_gpu > 0 => {
                format!("gres/gpu:{}", layout.cpus_per_gpu)
            }
            "mem-per-tres" if layout.mem_per_gpu_bytes > 0 => {
                format!("gres/gpu:{}", layout.mem_per_gpu_bytes >> 20)
            }
            _ => return None,
        })
    }

    fn time(&self, site: &Site, name: &str) -> String {
        let limit_s = self.job.spec.time_limit_ms / 1_000;
        match name {
            "SubmitTime" => site.time(self.job.submitted_ms),
            "EligibleTime" | "AccrueTime" => site.time_or(self.eligible_ms(), ""),
            // One that never ran began when it ended.
            "StartTime" => site.time_or(self.start_ms().or(self.job.ended_ms), ""),
            "EndTime" => site.time_or(
                self.end_ms(),
                if self.start_ms().is_some() {
                    "NONE"
                } else {
                    ""
                },
            ),
            "TimeUsed" => short_span(self.elapsed_s(site)),
            "TimeLimit" | "TimeLeft" if limit_s == 0 => "UNLIMITED".to_owned(),
            "TimeLimit" => short_span(limit_s),
            "TimeLeft" => short_span(limit_s.saturating_sub(self.elapsed_s(site))),
            "PendingTime" => (self
                .run()
                .map_or(site.now_ms, |run| run.started_ms)
                .saturating_sub(self.job.submitted_ms)
                / 1_000)
                .to_string(),
            _ => String::new(),
        }
    }

    /// With the word that `squeue` has for none.
    pub(super) fn fact(&self, site: &Site, name: &str) -> String {
        let bare = self.bare(site, name);
        if !bare.is_empty() {
            return bare;
        }
        let none = match name {
            "NodeList" | "ReasonList" | "ReqNodes" | "ExcNodes" => "",
            "BatchHost" => "n/a",
            _ if name.ends_with("Time")
                || name.contains("tres")
                || name.starts_with("Het")
                || name == "ArrayTaskId" =>
            {
                NONE
            }
            _ => NULL,
        };
        none.to_owned()
    }
}
