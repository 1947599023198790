//! The field values of a job row, under the names that `squeue --Format` uses.

use berth_types::output_pattern::{NO_INDEX, OutputPlaceholders};
use berth_types::slurm_env::{self, CLUSTER_NAME, DEFAULT_QOS};
use berth_types::{AllocationKind, DependencyKind, MILLI, NodeShare, SlurmLayout, hostlist};

use super::DisplayContext;
use super::rows::{STATES, SlurmRow};
use super::units::{format_size, non_empty_or, short_duration};
use crate::job::absolute_path;
use crate::values::signal_text;

pub(super) const NULL: &str = "(null)";
pub(super) const NOT_AVAILABLE: &str = "N/A";

impl SlurmRow<'_> {
    pub(super) fn layout(&self) -> SlurmLayout {
        let first = self
            .groups()
            .next()
            .and_then(|(group, _)| group.layout.as_deref());
        first.cloned().unwrap_or_default()
    }

    /// Sums the allocated or requested resources over all nodes.
    pub(super) fn total_resources(&self) -> NodeShare {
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
                    .saturating_add(self.job.spec.total_gpus(group, workers)),
                mem_bytes: sum
                    .mem_bytes
                    .saturating_add(group.resources.mem_bytes.saturating_mul(workers.into())),
            })
    }

    pub(super) fn node_count(&self) -> u32 {
        let nodes_needed = |(group, workers): (&berth_types::GroupSpec, u32)| {
            workers.div_ceil(
                Some(group.resources.per_node)
                    .filter(|max| *max > 0)
                    .unwrap_or(workers.max(1)),
            )
        };
        match self.nodes().len() {
            0 => self.groups().map(nodes_needed).sum(),
            count => u32::try_from(count).unwrap_or(u32::MAX),
        }
    }

    pub(super) fn task_count(&self) -> u32 {
        let tasks = |(group, workers): (&berth_types::GroupSpec, u32)| {
            group
                .layout
                .as_ref()
                .and_then(|layout| layout.tasks_on(workers))
                .unwrap_or(workers)
        };
        self.groups().map(tasks).sum()
    }

    pub(super) fn elapsed_s(&self, context: &DisplayContext) -> u64 {
        self.attempt().map_or(0, |run| {
            (run.ended_ms.unwrap_or(context.now_ms) / 1_000).saturating_sub(run.started_ms / 1_000)
        })
    }

    /// Returns the actual or expected start time.
    pub(super) fn start_ms(&self) -> Option<u64> {
        let begin_ms = Some(self.job.spec.starts.begin_ms).filter(|ms| *ms > 0);
        let expected = self
            .job
            .expected
            .map(|estimate| estimate.at_ms)
            .or(begin_ms)
            .filter(|_| !self.has_ended());
        self.attempt().map(|run| run.started_ms).or(expected)
    }

    /// Returns the actual end time, or else when the time limit expires.
    pub(super) fn end_ms(&self) -> Option<u64> {
        let limit_ms = Some(self.job.spec.time_limit_ms).filter(|ms| *ms > 0);
        let ended_ms = self
            .attempt()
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

    /// Slurm's priorities start at 1, and 0 means held.
    pub(super) fn priority(&self) -> u32 {
        if self.is_held() {
            0
        } else {
            self.job.spec.priority.max(1).unsigned_abs()
        }
    }

    pub(super) fn reason(&self) -> String {
        match (self.job.reason.as_str(), self.exit_status()) {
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
        let describe = |dependency: &berth_types::JobDependency| {
            let delay = match self.job.spec.starts.delay_ms.div_ceil(60_000) {
                minutes @ 1.. if dependency.when == DependencyKind::Started => {
                    format!("+{minutes}")
                }
                _ => String::new(),
            };
            let has_failed = self.job.reason == "DependencyNeverSatisfied";
            format!(
                "{}:{}{delay}({})",
                crate::dependency::type_name(dependency.when),
                dependency.job,
                if has_failed { "failed" } else { "unfulfilled" }
            )
        };
        if self.job.spec.starts.one_at_a_time
            && self.job.spec.starts.after.is_empty()
            && !self.job.waits_for.is_empty()
        {
            "singleton(unfulfilled)".to_owned()
        } else {
            self.job
                .waits_for
                .iter()
                .map(describe)
                .collect::<Vec<_>>()
                .join(if self.job.spec.starts.one_of {
                    "?"
                } else {
                    ","
                })
        }
    }

    pub(super) fn work_dir(&self) -> &str {
        let spec = &self.job.spec;
        Some(&spec.work_dir)
            .filter(|dir| !dir.is_empty())
            .or(spec.origin.as_ref().map(|origin| &origin.directory))
            .map_or("", String::as_str)
    }

    /// Returns the file name pattern of stdout or stderr, or an empty string if there is none.
    pub(super) fn output_pattern(&self, is_stderr: bool) -> String {
        let pattern = self.job.spec.setup.as_ref().map(|environment| {
            if is_stderr {
                &environment.error
            } else {
                &environment.output
            }
        });
        pattern
            .filter(|pattern| !pattern.is_empty())
            .map(|pattern| absolute_path(pattern, self.work_dir()))
            .unwrap_or_default()
    }

    pub(super) fn expand_pattern(&self, pattern: &str) -> String {
        let job = self.job;
        let nodes = self.nodes();
        let placeholders = OutputPlaceholders {
            job: job.id.0,
            name: &job.spec.name,
            user: &job.spec.user,
            array: self.array_id().unwrap_or(job.id).0,
            index: self.index().unwrap_or(NO_INDEX),
            node: nodes.first().copied().unwrap_or("%N"),
            ..OutputPlaceholders::default()
        };
        placeholders
            .fill(pattern)
            .unwrap_or_else(|_| pattern.to_owned())
    }

    /// Formats a GPU count like `gres/gpu:a100:2`. Empty for 0.
    fn gres(&self, count: u32, separator: char) -> String {
        let model = self
            .groups()
            .next()
            .and_then(|(group, _)| group.resources.gpu_types.first());
        match (count, model) {
            (0, _) => String::new(),
            (_, Some(model)) => format!("gres/gpu:{model}{separator}{count}"),
            (_, None) => format!("gres/gpu{separator}{count}"),
        }
    }

    pub(super) fn tres(&self, context: &DisplayContext) -> String {
        let total = self.total_resources();
        let memory = if total.mem_bytes > 0 {
            format!(",mem={}", format_size(total.mem_bytes, context.keeps_units))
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

    /// Returns the job's partition or, while it is pending, all those that it may start in.
    fn partition(&self) -> String {
        let spec = &self.job.spec;
        match self.component {
            Some(index) => spec.name_and_queue(index).1.to_owned(),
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

    /// Returns the value of a field, or an empty string if the row has none.
    pub(super) fn raw_field(&self, context: &DisplayContext, name: &str) -> String {
        let job = self.job;
        let spec = &*self.job.spec;
        let group = || self.groups().next().map(|(group, _)| group);
        let folded = |names: Option<&Vec<String>>| {
            hostlist::fold(names.into_iter().flatten().map(String::as_str))
        };
        let accounting = |field| spec.accounting_field(field).to_owned();
        match name {
            "JobArrayId" => self.id(),
            "JobId" => job.id.to_string(),
            "ArrayJobId" => self.array_id().unwrap_or(job.id).to_string(),
            "ArrayTaskId" => self.array_task_id().unwrap_or_default(),
            "HetJobId" | "HetJobIdSet" => self
                .component
                .map(|_| job.id.to_string())
                .unwrap_or_default(),
            "HetJobOffset" => self
                .component
                .map(|index| index.to_string())
                .unwrap_or_default(),
            "Name" => self
                .component
                .map_or(&*spec.name, |index| spec.name_and_queue(index).0)
                .to_owned(),
            "Partition" => self.partition(),
            "Cluster" => CLUSTER_NAME.to_owned(),
            "UserName" => spec.user.clone(),
            "UserId" => context.account_field(&spec.user, |ids| ids.uid.to_string()),
            "GroupId" => context.account_field(&spec.user, |ids| ids.gid.to_string()),
            "GroupName" => context.account_field(&spec.user, |ids| ids.group.clone()),
            "Account" => slurm_env::account(spec).to_owned(),
            "QOS" => non_empty_or(accounting(|fields| &fields.qos), DEFAULT_QOS),
            "Comment" => accounting(|fields| &fields.comment),
            "WCKey" => accounting(|fields| &fields.wckey),
            "Reservation" => accounting(|fields| &fields.reservation),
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
                .map(|batch| batch.submit_host.clone())
                .unwrap_or_default(),
            "ReqNodes" => folded(self.requested_nodes().or(group().map(|group| &group.nodes))),
            "ExcNodes" => folded(group().map(|group| &group.exclude_nodes)),
            "Dependency" => self.dependency(),
            _ => self
                .script_field(name)
                .or_else(|| self.option_field(context, name))
                .or_else(|| self.resource_field(context, name))
                .unwrap_or_else(|| self.time_field(context, name)),
        }
    }

    fn script_field(&self, name: &str) -> Option<String> {
        let job = self.job;
        let spec = &*self.job.spec;
        let group = || self.groups().next().map(|(group, _)| group);
        Some(match name {
            "BatchFlag" => u8::from(
                spec.batch
                    .as_ref()
                    .is_none_or(|batch| batch.held_for == AllocationKind::Script),
            )
            .to_string(),
            "Requeue" => u8::from(spec.restart.requeue != Some(false)).to_string(),
            "RestartCnt" => self
                .past_attempt
                .unwrap_or(
                    job.past
                        .len()
                        .saturating_sub(usize::from(job.state.is_final())),
                )
                .to_string(),
            "Priority" => format!("{:.14}", f64::from(self.priority()) / f64::from(u32::MAX)),
            "PriorityLong" => self.priority().to_string(),
            "Nice" => spec.base_priority().min(0).unsigned_abs().to_string(),
            "OfQos" => spec.qos_priority().to_string(),
            "exit_code" => format!("{}:{}", self.exit_status().0, self.exit_status().1),
            "DerivedEC" => format!("{}:{}", self.derived_exit().0, self.derived_exit().1),
            "Command" => group()
                .and_then(|group| group.command.first())
                .filter(|program| !["wrap", "sbatch"].contains(&program.as_str()))
                // The path is absolute, because scripts use it to find their own directory.
                .map(|program| match &spec.origin {
                    Some(origin) if spec.is_held_for(AllocationKind::Script) => {
                        absolute_path(program, &origin.directory)
                    }
                    _ => program.clone(),
                })
                .unwrap_or_default(),
            "WorkDir" => self.work_dir().to_owned(),
            "StdOut" => self.output_pattern(false),
            "StdErr" => self.output_pattern(true),
            _ => return None,
        })
    }

    /// Returns the value of an option that is recorded only for display.
    fn recorded_option(&self, name: &str) -> Option<&str> {
        let mut options = self.job.spec.batch.as_ref()?.options.iter();
        let found = options.find(|option| {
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

    pub(super) fn input_pattern(&self) -> String {
        let file = self
            .job
            .spec
            .batch
            .as_ref()
            .map_or("", |batch| &batch.input);
        absolute_path(&non_empty_or(file, "/dev/null"), self.work_dir())
    }

    fn option_field(&self, context: &DisplayContext, name: &str) -> Option<String> {
        let prefixed =
            |prefix: &str, option: &str| Some(format!("{prefix}{}", self.recorded_option(option)?));
        match name {
            "Deadline" => Some(context.time_or(self.deadline_ms(), NOT_AVAILABLE)),
            "MinTime" => Some(short_duration(self.min_time_s().unwrap_or(0))),
            "MinTmpDisk" => Some(format_size(self.scratch_bytes(), context.keeps_units)),
            "StdIn" => Some(self.input_pattern()),
            "Contiguous" => {
                Some(u8::from(self.recorded_option("contiguous").is_some()).to_string())
            }
            "OverSubscribe" if !self.layout().whole_nodes => prefixed("YES", "oversubscribe"),
            "Extra" | "Network" | "Prefer" => prefixed("", &name.to_lowercase()),
            "tres-bind" => prefixed("", "tres-bind").or_else(|| prefixed("gres/gpu:", "gpu-bind")),
            "tres-freq" => prefixed("gpu:", "gpu-freq"),
            "tres-per-socket" => prefixed("gres/gpu:", "gpus-per-socket"),
            _ => None,
        }
    }

    fn resource_field(&self, context: &DisplayContext, name: &str) -> Option<String> {
        if !(name.contains("CPU")
            || name.starts_with(['N', 'M', 'O', 'F'])
            || name.contains("tres"))
        {
            return None;
        }
        let layout = self.layout();
        let resources = &self.groups().next()?.0.resources;
        Some(match name {
            "NumCPUs" | "MaxCPUs" => self.total_resources().cpus.to_string(),
            "NumTasks" => self.task_count().to_string(),
            "CPUsPerTask" => layout.cpus_per_task.max(1).to_string(),
            "MinCPUs" => (layout.cpus_per_task.max(1) * layout.tasks_per_node.max(1))
                .max(layout.cpus_per_node)
                .to_string(),
            "NTPerNode" => layout.tasks_per_node.to_string(),
            "MinMemory" => format_size(
                [layout.mem_per_cpu_bytes, layout.mem_per_gpu_bytes]
                    .into_iter()
                    .find(|bytes| *bytes > 0)
                    .unwrap_or(resources.mem_bytes),
                context.keeps_units,
            ),
            "OverSubscribe" => if layout.whole_nodes { "NO" } else { "OK" }.to_owned(),
            "Feature" => layout.features.join("|"),
            "tres-alloc" => self.tres(context),
            "tres-per-job" => self.gres(layout.gpus, ':'),
            "tres-per-node" if self.job.spec.batch.is_none() => self.gres(
                self.total_resources()
                    .gpus
                    .div_ceil(self.node_count().max(1)),
                ':',
            ),
            "tres-per-node" => self.gres(layout.gpus_per_node, ':'),
            "tres-per-task" => {
                let cpus =
                    (layout.cpus_per_task > 0).then(|| format!("cpu={}", layout.cpus_per_task));
                cpus.into_iter()
                    .chain((layout.gpus_per_task > 0).then(|| self.gres(layout.gpus_per_task, '=')))
                    .collect::<Vec<_>>()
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

    fn time_field(&self, context: &DisplayContext, name: &str) -> String {
        let limit_s = self.job.spec.time_limit_ms / 1_000;
        match name {
            "SubmitTime" => context.format_time(self.job.submitted_ms),
            "EligibleTime" | "AccrueTime" => context.time_or(self.eligible_ms(), ""),
            // A job that never ran shows its end as its start.
            "StartTime" => context.time_or(self.start_ms().or(self.job.ended_ms), ""),
            "EndTime" => context.time_or(
                self.end_ms(),
                if self.start_ms().is_some() {
                    "NONE"
                } else {
                    ""
                },
            ),
            "TimeUsed" => short_duration(self.elapsed_s(context)),
            "TimeLimit" | "TimeLeft" if limit_s == 0 => "UNLIMITED".to_owned(),
            "TimeLimit" => short_duration(limit_s),
            "TimeLeft" => short_duration(limit_s.saturating_sub(self.elapsed_s(context))),
            "PendingTime" => (self
                .attempt()
                .map_or(context.now_ms, |run| run.started_ms)
                .saturating_sub(self.job.submitted_ms)
                / 1_000)
                .to_string(),
            _ => String::new(),
        }
    }

    /// Returns the value of a field, or `squeue`'s placeholder for a missing one.
    pub(super) fn field(&self, context: &DisplayContext, name: &str) -> String {
        let value = self.raw_field(context, name);
        if !value.is_empty() {
            return value;
        }
        let placeholder = match name {
            "NodeList" | "ReasonList" | "ReqNodes" | "ExcNodes" => "",
            "BatchHost" => "n/a",
            _ if name.ends_with("Time")
                || name.contains("tres")
                || name.starts_with("Het")
                || name == "ArrayTaskId" =>
            {
                NOT_AVAILABLE
            }
            _ => NULL,
        };
        placeholder.to_owned()
    }
}
