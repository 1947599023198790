//! Builds a job spec from the options of `sbatch`, `salloc` and `srun`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_job::timestamp::TimeOccurrence;
use berth_types::custom_resources::SCRATCH;
use berth_types::notifications::{NotifySettings, NotifyTrigger, is_valid_address};
use berth_types::slurm_job::{MAX_COMMENT_BYTES, MAX_RECORDED_OPTIONS, RecordedOption};
use berth_types::{
    AllocationKind, ArraySpec, BatchSpec, BindMount, ComponentNames, ContainerImage,
    DependencyKind, GroupSpec, JobAccounting, JobEnvironment, JobSpec, RestartSpec, SlurmLayout,
    SubmitContext, TimeLimitSignal, UnmetDependencyAction,
};
use jiff::tz::TimeZone;

use crate::options::SlurmOptions;
use crate::values::{self, SlurmJobRef};
use crate::{MINUTE_MS, SlurmError, dependency, environment, step};

/// Slurm's `KillWait`.
const GRACE_MS: u64 = 30_000;
/// The value of a bare `--nice`.
const DEFAULT_NICE: i32 = 100;

/// Options that no job field holds. They are recorded so that commands can display them.
const RECORDED_OPTIONS: &str =
    "contiguous extra gpu-bind gpu-freq gpus-per-socket network oversubscribe prefer tres-bind";

/// The submitting user and their environment.
#[derive(Clone, Debug)]
pub struct CallerContext {
    pub user: String,
    pub host: String,
    /// The working directory.
    pub directory: String,
    pub umask: u32,
    pub command_line: Vec<String>,
    pub now_ms: u64,
    pub zone: TimeZone,
}

/// A job built from options, before anything is looked up in the cluster.
#[derive(Clone, Debug)]
pub struct JobDraft {
    /// The spec, still without its script payload and dependencies.
    pub spec: JobSpec,
    /// Dependencies whose job ids have yet to be resolved.
    pub dependencies: Vec<(SlurmJobRef, DependencyKind)>,
    /// Warnings that Slurm also gives.
    pub warnings: Vec<String>,
    /// Warnings that Slurm would not give, about what Berth does differently.
    pub caveats: Vec<String>,
    /// True if `--tmp` requests scratch space.
    pub has_tmp: bool,
}

/// Returns a spec with the defaults of a Slurm job.
pub fn default_spec() -> JobSpec {
    JobSpec {
        restart: RestartSpec {
            max_restarts: 0,
            standby: Some(false),
            cure_slow: Some(false),
            ..RestartSpec::default()
        },
        grace_ms: GRACE_MS,
        ..JobSpec::default()
    }
}

/// Applies each component's options to `base`. Without `--job-name`, the job is named after `command`.
///
/// # Errors
/// Fails if a value is invalid or has no equivalent in Berth.
pub fn build_draft(
    base: JobSpec,
    held_for: AllocationKind,
    components: &[SlurmOptions],
    command: &[String],
    caller: &CallerContext,
) -> Result<JobDraft, SlurmError> {
    let mut spec = base;
    let mut warnings = Vec::new();
    // Job-wide options may appear in any component.
    let options = &components
        .iter()
        .rev()
        .fold(SlurmOptions::default(), SlurmOptions::overridden_by);
    spec.groups = build_groups(components, command, &mut warnings)?;
    spec.name = job_name(options, command).to_owned();
    spec.user.clone_from(&caller.user);
    spec.tasks.allocation = true;
    let mut caveats = crate::warnings::for_options(options);
    spec.time_limit_ms = time_limit(components, &mut caveats)?.unwrap_or(spec.time_limit_ms);
    spec.priority = priority(options)?.unwrap_or(spec.priority);
    let work_dir = options.get("chdir").or(options.get("container-workdir"));
    spec.work_dir = absolute_path(work_dir.unwrap_or("."), &caller.directory);
    spec.origin = Some(Arc::new(SubmitContext {
        directory: caller.directory.clone(),
        umask: Some(caller.umask),
        ..SubmitContext::default()
    }));
    spec.array = options.parse_with("array", parse_array)?.map(Box::new);
    spec.start_now = options.get("immediate") == Some("");
    if let Some((name, _)) = options.last_of(&["requeue", "no-requeue"]) {
        spec.restart.requeue = Some(name == "requeue");
    }

    apply_accounting(&mut spec, options);
    apply_mail_options(&mut spec, options)?;
    apply_environment(&mut spec, held_for, options, caller)?;
    let dependencies = apply_start_conditions(&mut spec, options, caller)?;
    let signals_script = apply_limit_signal(&mut spec, options)?;

    let export = match options.get("export") {
        Some(list) if held_for == AllocationKind::Script => environment::exported_names(list),
        _ => String::new(),
    };
    spec.batch = Some(Arc::new(BatchSpec {
        held_for,
        signals_script,
        export,
        submit_host: caller.host.clone(),
        submit_line: redacted_command_line(&caller.command_line),
        components: component_names(components),
        input: stdin_file(options, held_for),
        options: recorded_options(components),
        exact_gpus: components.iter().all(step::is_spread),
        ..deadline_settings(&spec, options, caller)?
    }));
    caveats.extend(crate::warnings::for_heterogeneous_job(&spec, options));
    Ok(JobDraft {
        has_tmp: spec.groups.iter().any(has_scratch),
        spec,
        dependencies,
        warnings,
        caveats,
    })
}

fn has_scratch(group: &GroupSpec) -> bool {
    !group.resources.counted.is_empty()
}

fn job_name<'a>(options: &'a SlurmOptions, command: &'a [String]) -> &'a str {
    let program = command.first().and_then(|path| path.rsplit('/').next());
    match options.get("job-name") {
        None | Some("") => program.unwrap_or_default(),
        Some(name) => name,
    }
}

/// Returns the longest time limit of any component.
fn time_limit(
    components: &[SlurmOptions],
    caveats: &mut Vec<String>,
) -> Result<Option<u64>, SlurmError> {
    let mut limits = BTreeSet::new();
    for options in components {
        if let Some(ms) = options.parse_with("time", values::time_limit)? {
            limits.insert(ms);
        }
    }
    if limits.len() > 1 {
        caveats.push("all components get the longest --time".to_owned());
    }
    // 0 means unlimited.
    if limits.contains(&0) {
        return Ok(Some(0));
    }
    Ok(limits.pop_last())
}

fn stdin_file(options: &SlurmOptions, held_for: AllocationKind) -> String {
    match options.get("input") {
        Some("/dev/null" | "none") => String::new(),
        Some(file) if held_for == AllocationKind::Script => file.to_owned(),
        _ => String::new(),
    }
}

fn recorded_options(components: &[SlurmOptions]) -> Vec<RecordedOption> {
    let mut recorded = Vec::new();
    for (component, options) in (0..).zip(components) {
        for name in RECORDED_OPTIONS.split(' ') {
            if let Some(value) = options.get(name)
                && value.len() <= MAX_COMMENT_BYTES
            {
                recorded.push(RecordedOption {
                    component,
                    name: name.to_owned(),
                    value: value.to_owned(),
                });
            }
        }
    }
    recorded.truncate(MAX_RECORDED_OPTIONS);
    recorded
}

/// The settings of `--deadline` and `--time-min`.
fn deadline_settings(
    spec: &JobSpec,
    options: &SlurmOptions,
    caller: &CallerContext,
) -> Result<BatchSpec, SlurmError> {
    let mut batch = BatchSpec {
        min_time_ms: options
            .parse_with("time-min", values::time_limit)?
            .unwrap_or(0),
        ..BatchSpec::default()
    };
    // Script templates often leave values empty.
    let Some(text) = options.get("deadline").filter(|text| !text.is_empty()) else {
        return Ok(batch);
    };
    batch.deadline_ms = values::timestamp(text, caller.now_ms, &caller.zone, TimeOccurrence::Next)
        .ok_or_else(|| SlurmError::invalid_option("deadline"))?;

    let earliest_start_ms = spec.starts.begin_ms.max(caller.now_ms);
    let remaining_ms = batch.deadline_ms.saturating_sub(earliest_start_ms);
    let reject = |message: &str| {
        Err(SlurmError::new(format!(
            "the job cannot end by its --deadline\n{message}"
        )))
    };
    if spec.starts.begin_ms > batch.deadline_ms {
        return reject("Incompatible begin and deadline time specification");
    }
    if remaining_ms == 0 || (batch.min_time_ms == 0 && spec.time_limit_ms > remaining_ms) {
        return reject("Requested time limit is invalid (missing or exceeds some limit)");
    }
    if batch.min_time_ms > remaining_ms {
        return reject("Invalid time-min specification (exceeds job's time or other limits)");
    }
    if batch.min_time_ms == 0 && spec.time_limit_ms == 0 {
        batch.min_time_ms = MINUTE_MS;
    }
    Ok(batch)
}

fn build_groups(
    components: &[SlurmOptions],
    command: &[String],
    warnings: &mut Vec<String>,
) -> Result<Vec<GroupSpec>, SlurmError> {
    let to_group = |(index, options)| {
        Ok(GroupSpec {
            name: match index {
                0 => "worker".to_owned(),
                _ => format!("component{index}"),
            },
            command: command.to_vec(),
            ..build_group(options, warnings)?
        })
    };
    components.iter().enumerate().map(to_group).collect()
}

/// Returns each component's name and queue, or nothing if all are equal. As in Slurm, an unnamed component inherits the
/// previous name.
fn component_names(components: &[SlurmOptions]) -> Vec<ComponentNames> {
    let mut name = "";
    let mut names = Vec::new();
    for options in components {
        name = options.get("job-name").unwrap_or(name);
        let queues = options.get("partition").unwrap_or_default();
        names.push(ComponentNames {
            name: name.to_owned(),
            queue: queues.split(',').next().unwrap_or_default().to_owned(),
        });
    }
    if names.windows(2).all(|pair| pair[0] == pair[1]) {
        Vec::new()
    } else {
        names
    }
}

fn priority(options: &SlurmOptions) -> Result<Option<i32>, SlurmError> {
    let nice = options.parse_with("nice", |text| match text {
        "" => Some(DEFAULT_NICE),
        _ => text.parse::<i32>().ok(),
    })?;
    Ok(options
        .number("priority")?
        .or(nice.map(i32::saturating_neg)))
}

/// Joins a command line, hiding the values given to `--export`, which are private.
fn redacted_command_line(words: &[String]) -> String {
    let mut previous = "";
    let mut redacted = Vec::new();
    for word in words {
        redacted.push(match word.strip_prefix("--export=") {
            Some(list) if list.contains('=') => "--export=...",
            _ if previous == "--export" && word.contains('=') => "...",
            _ => word.as_str(),
        });
        previous = word;
    }
    let mut line = redacted.join(" ");
    line.truncate(line.floor_char_boundary(MAX_COMMENT_BYTES));
    line
}

/// Resolves `path` relative to `directory`.
pub fn absolute_path(path: &str, directory: &str) -> String {
    let path: PathBuf = Path::new(directory).join(path).components().collect();
    path.display().to_string()
}

/// True for the modes of `--exclusive` that only exclude other parties' jobs, and do not allocate whole nodes.
fn is_partly_exclusive(options: &SlurmOptions) -> bool {
    matches!(options.get("exclusive"), Some("user" | "mcs" | "topo"))
}

/// Returns the requested layout and the GPU models that the options name.
pub(crate) fn parse_layout(
    options: &SlurmOptions,
) -> Result<(SlurmLayout, Vec<String>), SlurmError> {
    let mut models = Vec::new();
    let mut record_model = |found: Option<(&str, u32)>| {
        let (model, count) = found?;
        let model = model.to_lowercase();
        if !model.is_empty() && !models.contains(&model) {
            models.push(model);
        }
        Some(count)
    };
    let invalid_gres = || {
        SlurmError::new(
            "Invalid generic resource (gres) specification: only GPUs can be requested so; name `scratch`, `bandwidth` or `custom_resources` in a #BERTH line",
        )
    };
    let gres = options
        .get("gres")
        .map(|text| record_model(values::gres(text)).ok_or_else(invalid_gres))
        .transpose()?;
    let mut gpus = |name| options.parse_with(name, |text| record_model(values::gpus(text)));
    let number = |name| options.number::<u32>(name).map(Option::unwrap_or_default);
    let (nodes, max_nodes) = options
        .parse_with("nodes", values::range)?
        .unwrap_or_default();

    let mut layout = SlurmLayout {
        nodes,
        max_nodes: if max_nodes > nodes { max_nodes } else { 0 },
        tasks: number("ntasks")?,
        tasks_per_node: number("ntasks-per-node")?,
        tasks_per_gpu: number("ntasks-per-gpu")?,
        cpus_per_task: number("cpus-per-task")?,
        cpus_per_gpu: number("cpus-per-gpu")?,
        cpus_per_node: number("mincpus")?,
        gpus: gpus("gpus")?.unwrap_or(0),
        gpus_per_node: gpus("gpus-per-node")?.or(gres).unwrap_or(0),
        gpus_per_task: gpus("gpus-per-task")?.unwrap_or(0),
        whole_nodes: options.has("exclusive") && !is_partly_exclusive(options),
        overcommit: options.has("overcommit"),
        ..SlurmLayout::default()
    };

    if let Some(per_socket) = gpus("gpus-per-socket")? {
        let sockets = options.number::<u32>("sockets-per-node")?;
        let sockets = sockets.ok_or_else(|| {
            SlurmError::new("--gpus-per-socket option requires --sockets-per-node specification")
        })?;
        layout.gpus_per_node = layout.gpus_per_node.max(per_socket.saturating_mul(sockets));
    }
    for item in options.list("tres-per-task") {
        let item = item.replace('=', ":");
        if let Some(count) = item.strip_prefix("cpu:") {
            layout.cpus_per_task = count
                .parse()
                .map_err(|_| SlurmError::invalid_option("tres-per-task"))?;
        } else {
            layout.gpus_per_task = record_model(values::gres(&item)).ok_or_else(invalid_gres)?;
        }
    }
    set_memory(&mut layout, options)?;
    Ok((layout, models))
}

fn set_memory(layout: &mut SlurmLayout, options: &SlurmOptions) -> Result<(), SlurmError> {
    if let Some((name, text)) = options.last_of(&["mem", "mem-per-cpu", "mem-per-gpu"]) {
        let bytes = values::memory(text).ok_or_else(|| SlurmError::invalid_option(name))?;
        match name {
            _ if bytes == 0 => layout.all_memory = true,
            "mem" => layout.mem_per_node_bytes = bytes,
            "mem-per-cpu" => layout.mem_per_cpu_bytes = bytes,
            _ => layout.mem_per_gpu_bytes = bytes,
        }
    }
    Ok(())
}

fn build_group(
    options: &SlurmOptions,
    warnings: &mut Vec<String>,
) -> Result<GroupSpec, SlurmError> {
    let (mut layout, models) = parse_layout(options)?;
    if is_partly_exclusive(options) {
        return Err(SlurmError::new(
            "Berth has no --exclusive=user, mcs or topo: use --exclusive alone",
        ));
    }
    let invalid_features = || {
        SlurmError::new(
            "Invalid feature specification: features have `&`, `|` and brackets between them, and no counts; use components for those",
        )
    };
    layout.features = values::features(options.get("constraint").unwrap_or_default())
        .ok_or_else(invalid_features)?;

    let mut nodes = options
        .parse_with("nodelist", values::nodes)?
        .unwrap_or_default();
    nodes.sort();
    step::validate(options)?;
    if step::is_arbitrary(options) {
        fit_listed_tasks(&mut layout, &nodes);
    }
    // Other layouts get the fewest nodes in any case.
    if options.has("use-min-nodes") && layout.is_per_node() {
        layout.max_nodes = 0;
    }
    nodes.dedup();
    fit_node_count(&mut layout, &nodes, warnings)?;

    let mut group = GroupSpec {
        nodes,
        exclude_nodes: options
            .parse_with("exclude", values::nodes)?
            .unwrap_or_default(),
        layout: Some(Arc::new(layout)),
        ..GroupSpec::default()
    };
    group.resources.gpu_types = models;
    let scratch_bytes = options.parse_with("tmp", |text| match text {
        "" => Some(0),
        _ => values::memory(text),
    })?;
    if let Some(bytes) = scratch_bytes {
        group.resources.counted = [(SCRATCH.to_owned(), bytes)].into_iter().collect();
    }
    Ok(group)
}

/// Reconciles the node count with the distinct `nodes` of `--nodelist` and with the task count.
fn fit_node_count(
    layout: &mut SlurmLayout,
    nodes: &[String],
    warnings: &mut Vec<String>,
) -> Result<(), SlurmError> {
    let listed = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
    if listed > 0 && layout.nodes > listed {
        return Err(SlurmError::new(format!(
            "--nodelist names {listed} of {} nodes: list every acceptable node, or none",
            layout.nodes
        )));
    }
    if layout.nodes == 0 {
        layout.nodes = if layout.tasks > 0 {
            listed.min(layout.tasks)
        } else {
            listed
        };
    }
    if layout.tasks > 0 && layout.tasks < layout.nodes {
        warnings.push(format!(
            "can't run {} processes on {} nodes, setting nnodes to {0}",
            layout.tasks, layout.nodes
        ));
        layout.nodes = layout.tasks;
        layout.max_nodes = 0;
    }
    Ok(())
}

/// Sizes the layout for one task per entry of `nodes`, which must be sorted.
fn fit_listed_tasks(layout: &mut SlurmLayout, nodes: &[String]) {
    let count = |entries: &[String]| u32::try_from(entries.len()).unwrap_or(u32::MAX);
    if layout.tasks == 0 {
        layout.tasks = count(nodes);
    }
    if !layout.overcommit
        && let Some(max_per_node) = nodes.chunk_by(|a, b| a == b).map(count).max()
    {
        let cpus = max_per_node.saturating_mul(layout.cpus_per_task.max(1));
        layout.cpus_per_node = layout.cpus_per_node.max(cpus);
    }
}

fn parse_array(text: &str) -> Option<ArraySpec> {
    let (indices, limit) = text.split_once('%').unwrap_or((text, "0"));
    Some(ArraySpec {
        indices: indices.trim_matches(['[', ']']).parse().ok()?,
        limit: limit.parse().ok()?,
        ..ArraySpec::default()
    })
}

fn apply_accounting(spec: &mut JobSpec, options: &SlurmOptions) {
    let mut accounting = spec.accounting.as_deref().cloned().unwrap_or_default();
    for (name, field) in [
        ("account", &mut accounting.account),
        ("qos", &mut accounting.qos),
        ("comment", &mut accounting.comment),
        ("wckey", &mut accounting.wckey),
        ("reservation", &mut accounting.reservation),
    ] {
        if let Some(text) = options.get(name) {
            text.clone_into(field);
        }
    }
    let mut queues = options
        .get("partition")
        .unwrap_or_default()
        .split(',')
        .filter(|name| !name.is_empty())
        .map(str::to_owned);
    if let Some(first) = queues.next() {
        spec.queue = first;
        accounting.other_queues = queues.collect();
    }
    spec.accounting = (accounting != JobAccounting::default()).then(|| Arc::new(accounting));
}

fn apply_mail_options(spec: &mut JobSpec, options: &SlurmOptions) -> Result<(), SlurmError> {
    let mut events = BTreeSet::new();
    for kind in options.list("mail-type") {
        match kind.to_uppercase().as_str() {
            "END" | "ALL" => _ = events.insert(NotifyTrigger::End),
            "FAIL" | "TIME_LIMIT" | "INVALID_DEPEND" => _ = events.insert(NotifyTrigger::Failure),
            "NONE" | "BEGIN" | "REQUEUE" | "STAGE_OUT" | "ARRAY_TASKS" | "TIME_LIMIT_90"
            | "TIME_LIMIT_80" | "TIME_LIMIT_50" => {}
            _ => return Err(SlurmError::invalid_option("mail-type")),
        }
    }
    if !events.is_empty() {
        let recipients = options
            .list("mail-user")
            .into_iter()
            .filter(|address| address.contains('@') && is_valid_address(address))
            .map(str::to_owned);
        spec.notify = Some(Arc::new(NotifySettings {
            on: events.into_iter().collect(),
            to: recipients.collect(),
            ..NotifySettings::default()
        }));
    }
    Ok(())
}

/// True for `--open-mode=append`, false for `truncate`, and `None` without the option.
pub fn appends(options: &SlurmOptions) -> Result<Option<bool>, SlurmError> {
    options.parse_with("open-mode", |text| match text.chars().next()? {
        'a' | 'A' => Some(true),
        't' | 'T' => Some(false),
        _ => None,
    })
}

fn apply_environment(
    spec: &mut JobSpec,
    held_for: AllocationKind,
    options: &SlurmOptions,
    caller: &CallerContext,
) -> Result<(), SlurmError> {
    let mut environment = spec.setup.as_deref().cloned().unwrap_or_default();
    if held_for == AllocationKind::Script {
        let file = |name: &str| {
            if name.eq_ignore_ascii_case("none") {
                "/dev/null".to_owned()
            } else {
                name.to_owned()
            }
        };
        let default_output = if spec.array.is_some() {
            "slurm-%A_%a.out"
        } else {
            "slurm-%j.out"
        };
        environment.output = file(options.get("output").unwrap_or(default_output));
        environment.error = options.get("error").map(file).unwrap_or_default();
        environment.append = appends(options)?.unwrap_or(false);
    }
    environment.image = container_image(options, &caller.directory).or(environment.image);
    spec.setup = (environment != JobEnvironment::default()).then(|| Arc::new(environment));
    Ok(())
}

/// Returns the image that the Pyxis `--container-*` options specify.
pub fn container_image(options: &SlurmOptions, directory: &str) -> Option<ContainerImage> {
    let image = options.get("container-image")?;
    let is_file =
        image.starts_with(['/', '.']) || image.ends_with(".sqsh") || image.ends_with(".sif");
    let source = if is_file {
        absolute_path(image, directory)
    } else {
        let reference = image.trim_start_matches("docker://").replacen('#', "/", 1);
        format!("docker://{reference}")
    };
    Some(ContainerImage {
        source,
        pinned: String::new(),
        mounts: container_mounts(options, directory),
    })
}

/// Parses `--container-mounts`, a list of `SOURCE[:TARGET][:FLAGS]`.
pub fn container_mounts(options: &SlurmOptions, directory: &str) -> Vec<BindMount> {
    let mount = |text: &str| {
        let parts: Vec<_> = text.split(':').collect();
        let source = absolute_path(parts[0], directory);
        BindMount {
            target: match parts.get(1) {
                Some(&target) if target.starts_with('/') => target.to_owned(),
                _ => source.clone(),
            },
            read_only: parts[1..]
                .iter()
                .any(|flags| flags.split('+').any(|flag| flag == "ro")),
            source,
        }
    };
    options
        .list("container-mounts")
        .into_iter()
        .map(mount)
        .collect()
}

fn apply_start_conditions(
    spec: &mut JobSpec,
    options: &SlurmOptions,
    caller: &CallerContext,
) -> Result<Vec<(SlurmJobRef, DependencyKind)>, SlurmError> {
    let starts = &mut spec.starts;
    starts.held |= options.has("hold");
    let begin = options.parse_with("begin", |text| {
        values::timestamp(text, caller.now_ms, &caller.zone, TimeOccurrence::Next)
    })?;
    if let Some(begin_ms) = begin
        && begin_ms > caller.now_ms
    {
        starts.begin_ms = begin_ms;
    }
    let kills = options.get("kill-on-invalid-dep").unwrap_or("no");
    starts.unmet = match kills.to_ascii_lowercase().as_str() {
        "yes" => UnmetDependencyAction::End,
        "no" => UnmetDependencyAction::Hold,
        _ => return Err(SlurmError::invalid_option("kill-on-invalid-dep")),
    };

    let text = options.get("dependency").unwrap_or_default();
    let mut dependencies =
        dependency::parse(text, "Batch job submission failed: Job dependency problem")?;
    starts.one_at_a_time |= dependencies.is_singleton;
    starts.one_of |= dependencies.one_of;
    starts.delay_ms = starts.delay_ms.max(dependencies.delay_ms);
    // Only an array has corresponding elements, so for other jobs `aftercorr` acts as `afterok`.
    for (_, when) in &mut dependencies.jobs {
        if *when == DependencyKind::Each && spec.array.is_none() {
            *when = DependencyKind::Ok;
        }
    }
    Ok(dependencies.jobs)
}

/// Applies `--signal`. Returns true if the signal goes to the batch script (`B:`).
fn apply_limit_signal(spec: &mut JobSpec, options: &SlurmOptions) -> Result<bool, SlurmError> {
    let Some(text) = options.get("signal") else {
        return Ok(false);
    };
    let invalid = || SlurmError::invalid_option("signal");
    let (target, rest) = text.split_once(':').unwrap_or(("", text));
    let (name, seconds) = rest.split_once('@').unwrap_or((rest, "60"));
    let signal = values::signal(name).ok_or_else(invalid)?;
    let seconds: u16 = seconds.parse().map_err(|_| invalid())?;
    let before_ms = u64::from(seconds.max(1)) * 1_000;
    spec.tasks.signal = Some(TimeLimitSignal { signal, before_ms });
    Ok(target.contains(['B', 'b']))
}
