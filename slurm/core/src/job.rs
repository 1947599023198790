//! Builds a job spec from the options of `sbatch`, `salloc` and `srun`.

use std::sync::Arc;

use berth_job::timestamp::TimeOccurrence;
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
use crate::{SlurmError, dependency, environment};

/// Slurm's `KillWait`.
const GRACE_MS: u64 = 30_000;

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
    spec.work_dir = absolute_path(
        options
            .get("chdir")
            .or(options.get("container-workdir"))
            .unwrap_or("."),
        &caller.directory,
    );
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
    spec.batch = Some(Arc::new(BatchSpec {
        held_for,
        signals_script,
        export: environment::exported_names(
            options
                .get("export")
                .filter(|_| held_for == AllocationKind::Script)
                .unwrap_or_default(),
        ),
        submit_host: caller.host.clone(),
        submit_line: redacted_command_line(&caller.command_line),
        components: component_names(components),
        input: stdin_file(options, held_for),
        options: recorded_options(components),
        exact_gpus: components.iter().all(crate::step::is_spread),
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
    options
        .get("job-name")
        .filter(|name| !name.is_empty())
        .or(program)
        .unwrap_or_default()
}

/// Returns the longest time limit of any component.
fn time_limit(
    components: &[SlurmOptions],
    caveats: &mut Vec<String>,
) -> Result<Option<u64>, SlurmError> {
    let mut limits = std::collections::BTreeSet::new();
    for options in components {
        limits.extend(options.parse_with("time", values::time_limit)?);
    }
    if limits.len() > 1 {
        caveats.push("all components get the longest --time".to_owned());
    }
    // 0 means unlimited, so it wraps to the maximum.
    Ok(limits.into_iter().max_by_key(|ms| ms.wrapping_sub(1)))
}

fn stdin_file(options: &SlurmOptions, held_for: AllocationKind) -> String {
    let is_file =
        |file: &&str| held_for == AllocationKind::Script && !["/dev/null", "none"].contains(file);
    options
        .get("input")
        .filter(is_file)
        .unwrap_or_default()
        .to_owned()
}

fn recorded_options(components: &[SlurmOptions]) -> Vec<RecordedOption> {
    let recorded = (0..).zip(components).flat_map(|(component, options)| {
        RECORDED_OPTIONS.split(' ').filter_map(move |name| {
            let value = options
                .get(name)
                .filter(|value| value.len() <= MAX_COMMENT_BYTES)?;
            Some(RecordedOption {
                component,
                name: name.to_owned(),
                value: value.to_owned(),
            })
        })
    });
    recorded.take(MAX_RECORDED_OPTIONS).collect()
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
    let remaining_ms = batch
        .deadline_ms
        .saturating_sub(spec.starts.begin_ms.max(caller.now_ms));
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
        batch.min_time_ms = 60_000;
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
    let names: Vec<_> = components
        .iter()
        .map(|options| {
            name = options.get("job-name").unwrap_or(name);
            let queue = options
                .get("partition")
                .and_then(|list| list.split(',').next());
            ComponentNames {
                name: name.to_owned(),
                queue: queue.unwrap_or_default().to_owned(),
            }
        })
        .collect();
    if names.windows(2).all(|pair| pair[0] == pair[1]) {
        Vec::new()
    } else {
        names
    }
}

fn priority(options: &SlurmOptions) -> Result<Option<i32>, SlurmError> {
    let nice = options.parse_with("nice", |text| match text {
        "" => Some(100),
        _ => text.parse::<i32>().ok(),
    })?;
    Ok(options
        .number("priority")?
        .or(nice.map(i32::saturating_neg)))
}

/// Joins a command line, hiding the values given to `--export`, which are private.
fn redacted_command_line(words: &[String]) -> String {
    let mut previous = "";
    let redacted = words.iter().map(|word| {
        match (
            std::mem::replace(&mut previous, word),
            word.strip_prefix("--export="),
        ) {
            (_, Some(list)) if list.contains('=') => "--export=...",
            ("--export", _) if word.contains('=') => "...",
            _ => word,
        }
    });
    let mut line = Vec::from_iter(redacted).join(" ");
    line.truncate(line.floor_char_boundary(MAX_COMMENT_BYTES));
    line
}

/// Resolves `path` relative to `directory`.
pub fn absolute_path(path: &str, directory: &str) -> String {
    let joined = std::path::Path::new(directory).join(path);
    std::path::PathBuf::from_iter(joined.components())
        .display()
        .to_string()
}

/// Returns the requested layout and the GPU models that the options name.
pub(crate) fn parse_layout(
    options: &SlurmOptions,
) -> Result<(SlurmLayout, Vec<String>), SlurmError> {
    let mut models = Vec::new();
    let mut record_model = |found: Option<(&str, u32)>| {
        let (model, count) = found?;
        models.extend(
            Some(model.to_lowercase()).filter(|model| !model.is_empty() && !models.contains(model)),
        );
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
        // These modes only exclude other parties' jobs; they do not allocate whole nodes.
        whole_nodes: options.has("exclusive")
            && !matches!(options.get("exclusive"), Some("user" | "mcs" | "topo")),
        overcommit: options.has("overcommit"),
        ..SlurmLayout::default()
    };
    if let Some(per_socket) =
        options.parse_with("gpus-per-socket", |text| record_model(values::gpus(text)))?
    {
        let sockets = options.number::<u32>("sockets-per-node")?;
        let sockets = sockets.ok_or_else(|| {
            SlurmError::new("--gpus-per-socket option requires --sockets-per-node specification")
        })?;
        layout.gpus_per_node = layout.gpus_per_node.max(per_socket.saturating_mul(sockets));
    }
    for item in options.list("tres-per-task") {
        let item = item.replace('=', ":");
        match item.strip_prefix("cpu:") {
            Some(count) => {
                layout.cpus_per_task = count
                    .parse()
                    .map_err(|_| SlurmError::invalid_option("tres-per-task"))?
            }
            None => {
                layout.gpus_per_task = record_model(values::gres(&item)).ok_or_else(invalid_gres)?
            }
        }
    }
    set_memory(&mut layout, options)?;
    Ok((layout, models))
}

fn set_memory(layout: &mut SlurmLayout, options: &SlurmOptions) -> Result<(), SlurmError> {
    if let Some((name, text)) = options.last_of(&["mem", "mem-per-cpu", "mem-per-gpu"]) {
        match (
            name,
            values::memory(text).ok_or_else(|| SlurmError::invalid_option(name))?,
        ) {
            (_, 0) => layout.all_memory = true,
            ("mem", bytes) => layout.mem_per_node_bytes = bytes,
            ("mem-per-cpu", bytes) => layout.mem_per_cpu_bytes = bytes,
            (_, bytes) => layout.mem_per_gpu_bytes = bytes,
        }
    }
    Ok(())
}

fn build_group(
    options: &SlurmOptions,
    warnings: &mut Vec<String>,
) -> Result<GroupSpec, SlurmError> {
    let (mut layout, models) = parse_layout(options)?;
    if matches!(options.get("exclusive"), Some("user" | "mcs" | "topo")) {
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
    crate::step::validate(options)?;
    if crate::step::is_arbitrary(options) {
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
    let scratch = options
        .parse_with("tmp", |text| {
            if text.is_empty() {
                Some(0)
            } else {
                values::memory(text)
            }
        })?
        .filter(|bytes| *bytes > 0);
    group.resources.counted = scratch
        .map(|bytes| (berth_types::custom_resources::SCRATCH.to_owned(), bytes))
        .into_iter()
        .collect();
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
    if (1..layout.nodes).contains(&layout.tasks) {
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
    let max_per_node = nodes
        .chunk_by(|a, b| a == b)
        .map(count)
        .max()
        .filter(|_| !layout.overcommit);
    let cpus = max_per_node
        .unwrap_or(0)
        .saturating_mul(layout.cpus_per_task.max(1));
    layout.cpus_per_node = layout.cpus_per_node.max(cpus);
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
        options.get(name).inspect(|text| (*text).clone_into(field));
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
    let mut events = std::collections::BTreeSet::new();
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
    options.parse_with("open-mode", |text| {
        text.chars()
            .next()
            .filter(|first| "aAtT".contains(*first))
            .map(|first| first.eq_ignore_ascii_case(&'a'))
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
    let source =
        if image.starts_with(['/', '.']) || image.ends_with(".sqsh") || image.ends_with(".sif") {
            absolute_path(image, directory)
        } else {
            format!(
                "docker://{}",
                image.trim_start_matches("docker://").replacen('#', "/", 1)
            )
        };
    Some(ContainerImage {
        source,
        pinned: String::new(),
        mounts: container_mounts(options, directory),
    })
}

/// Parses `--container-mounts`.
pub fn container_mounts(options: &SlurmOptions, directory: &str) -> Vec<BindMount> {
    let mount = |text: &str| {
        let parts: Vec<_> = text.split(':').collect();
        let source = absolute_path(parts[0], directory);
        BindMount {
            target: parts
                .get(1)
                .filter(|target| target.starts_with('/'))
                .map_or_else(|| source.clone(), |target| (*target).to_owned()),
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
    starts.begin_ms = begin
        .filter(|ms| *ms > caller.now_ms)
        .unwrap_or(starts.begin_ms);
    let kills = options.parse_with("kill-on-invalid-dep", |text| {
        ["no", "yes"]
            .iter()
            .position(|word| text.eq_ignore_ascii_case(word))
    })?;
    starts.unmet = if kills == Some(1) {
        UnmetDependencyAction::End
    } else {
        UnmetDependencyAction::Hold
    };
    let text = options.get("dependency").unwrap_or_default();
    let dependencies =
        dependency::parse(text, "Batch job submission failed: Job dependency problem")?;
    starts.one_at_a_time |= dependencies.is_singleton;
    starts.one_of |= dependencies.one_of;
    starts.delay_ms = starts.delay_ms.max(dependencies.delay_ms);
    // Only an array has corresponding elements, so for other jobs `aftercorr` acts as `afterok`.
    let per_element = if spec.array.is_some() {
        DependencyKind::Each
    } else {
        DependencyKind::Ok
    };
    let kind = |(job, when)| {
        (
            job,
            if when == DependencyKind::Each {
                per_element
            } else {
                when
            },
        )
    };
    Ok(dependencies.jobs.into_iter().map(kind).collect())
}

/// Applies `--signal`. Returns true if the signal goes to the batch script (`B:`).
fn apply_limit_signal(spec: &mut JobSpec, options: &SlurmOptions) -> Result<bool, SlurmError> {
    let parse = |text: &str| {
        let (target, text) = text.split_once(':').unwrap_or(("", text));
        let (signal, seconds) = text.split_once('@').unwrap_or((text, "60"));
        Some((
            target.contains(['B', 'b']),
            values::signal(signal)?,
            seconds.parse::<u16>().ok()?,
        ))
    };
    let Some((is_for_script, signal, seconds)) = options.parse_with("signal", parse)? else {
        return Ok(false);
    };
    let before_ms = u64::from(seconds.max(1)) * 1_000;
    spec.tasks.signal = Some(TimeLimitSignal { signal, before_ms });
    Ok(is_for_script)
}
