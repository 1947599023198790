//! The options of `sbatch`, `salloc` and `srun` as a job.

use std::sync::Arc;

use berth_job::timestamp::Nearest;
use berth_types::notifications::{Notify, Occasion, is_address};
use berth_types::slurm_job::{MAX_NOTE_BYTES, MAX_RECORDED_OPTIONS, RecordedOption};
use berth_types::{
    ArraySpec, Batch, Booking, ComponentNames, GroupSpec, HeldFor, Image, JobSpec, Layout,
    LimitSignal, Mount, Origin, RestartSpec, Setup, Unmet, When,
};
use jiff::tz::TimeZone;

use crate::options::Options;
use crate::values::{self, Named};
use crate::{Refusal, dependency, environment};

/// Slurm's `KillWait`.
const GRACE_MS: u64 = 30_000;

/// Options that commands show, and that no field of a job has.
const RECORDED: &str =
    "contiguous extra gpu-bind gpu-freq gpus-per-socket network oversubscribe prefer tres-bind";

/// Who asks, and from where.
#[derive(Clone, Debug)]
pub struct Caller {
    /// Their name.
    pub user: String,
    /// Their host.
    pub host: String,
    /// Their directory.
    pub directory: String,
    /// Their umask.
    pub umask: u32,
    /// What they have typed.
    pub line: Vec<String>,
    /// Their clock.
    pub now_ms: u64,
    /// Their time zone.
    pub zone: TimeZone,
}

/// A job, but for what has to be looked up.
#[derive(Clone, Debug)]
pub struct Asked {
    /// Without a parcel, and without the jobs that come first.
    pub spec: JobSpec,
    /// Those.
    pub after: Vec<(Named, When)>,
    /// To be told.
    pub warnings: Vec<String>,
    /// Warnings that Slurm would not give, about what Berth does differently.
    pub caveats: Vec<String>,
    /// `--tmp` asks for scratch space.
    pub has_tmp: bool,
}

/// What a job of Slurm's kind is where nothing else is said.
pub fn usual() -> JobSpec {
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

/// Puts the options of each component on `base`. `command` names the job unless they do.
///
/// # Errors
/// If a value cannot be read, or Berth has nothing like it.
pub fn ask(
    base: JobSpec,
    held_for: HeldFor,
    components: &[Options],
    command: &[String],
    caller: &Caller,
) -> Result<Asked, Refusal> {
    let (mut spec, mut warnings) = (base, Vec::new());
    // What holds for all of a job may stand in any component.
    let options = &components
        .iter()
        .rev()
        .fold(Options::default(), Options::then);
    spec.groups = groups(components, command, &mut warnings)?;
    spec.name = name(options, command).to_owned();
    spec.user.clone_from(&caller.user);
    spec.tasks.allocation = true;
    let mut caveats = crate::warnings::of_options(options);
    spec.time_limit_ms = time_limit(components, &mut caveats)?.unwrap_or(spec.time_limit_ms);
    spec.priority = priority(options)?.unwrap_or(spec.priority);
    spec.work_dir = absolute(
        options
            .get("chdir")
            .or(options.get("container-workdir"))
            .unwrap_or("."),
        &caller.directory,
    );
    spec.origin = Some(Arc::new(Origin {
        directory: caller.directory.clone(),
        umask: Some(caller.umask),
        ..Origin::default()
    }));
    spec.array = options.read("array", array)?.map(Box::new);
    spec.start_now = options.get("immediate") == Some("");
    if let Some((name, _)) = options.last_of(&["requeue", "no-requeue"]) {
        spec.restart.requeue = Some(name == "requeue");
    }
    book(&mut spec, options);
    notify(&mut spec, options)?;
    set_up(&mut spec, held_for, options, caller)?;
    let after = order(&mut spec, options, caller)?;
    let signals_script = warn(&mut spec, options)?;
    spec.batch = Some(Arc::new(Batch {
        held_for,
        signals_script,
        export: environment::names(
            options
                .get("export")
                .filter(|_| held_for == HeldFor::Script)
                .unwrap_or_default(),
        ),
        submit_host: caller.host.clone(),
        submit_line: line(&caller.line),
        components: component_names(components),
        input: input(options, held_for),
        options: recorded(components),
        exact_gpus: components.iter().all(crate::step::is_spread),
        ..deadline(&spec, options, caller)?
    }));
    caveats.extend(crate::warnings::of_heterogeneous(&spec, options));
    Ok(Asked {
        has_tmp: spec.groups.iter().any(has_scratch),
        spec,
        after,
        warnings,
        caveats,
    })
}

fn has_scratch(group: &GroupSpec) -> bool {
    !group.resources.counted.is_empty()
}

fn name<'a>(options: &'a Options, command: &'a [String]) -> &'a str {
    let program = command.first().and_then(|path| path.rsplit('/').next());
    options
        .get("job-name")
        .filter(|name| !name.is_empty())
        .or(program)
        .unwrap_or_default()
}

/// The longest of the components.
fn time_limit(components: &[Options], caveats: &mut Vec<String>) -> Result<Option<u64>, Refusal> {
    let mut limits = std::collections::BTreeSet::new();
    for options in components {
        limits.extend(options.read("time", values::time_limit)?);
    }
    if limits.len() > 1 {
        caveats.push("all components get the longest --time".to_owned());
    }
    // 0 is the longest.
    Ok(limits.into_iter().max_by_key(|ms| ms.wrapping_sub(1)))
}

fn input(options: &Options, held_for: HeldFor) -> String {
    let is_file =
        |file: &&str| held_for == HeldFor::Script && !["/dev/null", "none"].contains(file);
    options
        .get("input")
        .filter(is_file)
        .unwrap_or_default()
        .to_owned()
}

fn recorded(components: &[Options]) -> Vec<RecordedOption> {
    let all = (0..).zip(components).flat_map(|(component, options)| {
        RECORDED.split(' ').filter_map(move |name| {
            let value = options
                .get(name)
                .filter(|value| value.len() <= MAX_NOTE_BYTES)?;
            Some(RecordedOption {
                component,
                name: name.to_owned(),
                value: value.to_owned(),
            })
        })
    });
    all.take(MAX_RECORDED_OPTIONS).collect()
}

/// The settings of `--deadline` and `--time-min`.
fn deadline(spec: &JobSpec, options: &Options, caller: &Caller) -> Result<Batch, Refusal> {
    let mut batch = Batch {
        min_time_ms: options.read("time-min", values::time_limit)?.unwrap_or(0),
        ..Batch::default()
    };
    // Templates leave values empty.
    let Some(text) = options.get("deadline").filter(|text| !text.is_empty()) else {
        return Ok(batch);
    };
    batch.deadline_ms = values::moment(text, caller.now_ms, &caller.zone, Nearest::Next)
        .ok_or_else(|| Refusal::invalid("deadline"))?;
    let left_ms = batch
        .deadline_ms
        .saturating_sub(spec.starts.begin_ms.max(caller.now_ms));
    let refuse = |words: &str| {
        Err(Refusal::new(format!(
            "the job cannot end by its --deadline\n{words}"
        )))
    };
    if spec.starts.begin_ms > batch.deadline_ms {
        return refuse("Incompatible begin and deadline time specification");
    }
    if left_ms == 0 || (batch.min_time_ms == 0 && spec.time_limit_ms > left_ms) {
        return refuse("Requested time limit is invalid (missing or exceeds some limit)");
    }
    if batch.min_time_ms > left_ms {
        return refuse("Invalid time-min specification (exceeds job's time or other limits)");
    }
    if batch.min_time_ms == 0 && spec.time_limit_ms == 0 {
        batch.min_time_ms = 60_000;
    }
    Ok(batch)
}

fn groups(
    components: &[Options],
    command: &[String],
    warnings: &mut Vec<String>,
) -> Result<Vec<GroupSpec>, Refusal> {
    let one = |(index, own)| {
        Ok(GroupSpec {
            name: match index {
                0 => "worker".to_owned(),
                _ => format!("component{index}"),
            },
            command: command.to_vec(),
            ..group(own, warnings)?
        })
    };
    components.iter().enumerate().map(one).collect()
}

/// As under Slurm, a component without a name has that of the one before.
fn component_names(components: &[Options]) -> Vec<ComponentNames> {
    let mut name = "";
    let all = Vec::from_iter(components.iter().map(|own| {
        name = own.get("job-name").unwrap_or(name);
        let queue = own.get("partition").and_then(|list| list.split(',').next());
        ComponentNames {
            name: name.to_owned(),
            queue: queue.unwrap_or_default().to_owned(),
        }
    }));
    match all.windows(2).all(|pair| pair[0] == pair[1]) {
        true => Vec::new(),
        false => all,
    }
}

fn priority(options: &Options) -> Result<Option<i32>, Refusal> {
    let nice = options.read("nice", |text| match text {
        "" => Some(100),
        _ => text.parse::<i32>().ok(),
    })?;
    Ok(options
        .number("priority")?
        .or(nice.map(i32::saturating_neg)))
}

/// Without the values that `--export` gives, which are private.
fn line(words: &[String]) -> String {
    let mut before = "";
    let public = words.iter().map(|word| {
        match (
            std::mem::replace(&mut before, word),
            word.strip_prefix("--export="),
        ) {
            (_, Some(list)) if list.contains('=') => "--export=...",
            ("--export", _) if word.contains('=') => "...",
            _ => word,
        }
    });
    let mut line = Vec::from_iter(public).join(" ");
    line.truncate(line.floor_char_boundary(MAX_NOTE_BYTES));
    line
}

/// A path as it is meant in a directory.
pub fn absolute(path: &str, directory: &str) -> String {
    let joined = std::path::Path::new(directory).join(path);
    std::path::PathBuf::from_iter(joined.components())
        .display()
        .to_string()
}

/// The numbers that options ask for, and the models of GPUs that they name.
pub(crate) fn layout(options: &Options) -> Result<(Layout, Vec<String>), Refusal> {
    let mut models = Vec::new();
    let mut counted = |found: Option<(&str, u32)>| {
        let (model, count) = found?;
        models.extend(
            Some(model.to_lowercase()).filter(|model| !model.is_empty() && !models.contains(model)),
        );
        Some(count)
    };
    let no_gres = || {
        Refusal::new(
            "Invalid generic resource (gres) specification: only GPUs can be requested so; name `scratch`, `bandwidth` or `custom_resources` in a #BERTH line",
        )
    };
    let gres = options
        .get("gres")
        .map(|text| counted(values::gres(text)).ok_or_else(no_gres))
        .transpose()?;
    let mut gpus = |name| options.read(name, |text| counted(values::gpus(text)));
    let number = |name| options.number::<u32>(name).map(Option::unwrap_or_default);
    let (nodes, max_nodes) = options.read("nodes", values::range)?.unwrap_or_default();
    let mut layout = Layout {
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
        // The other kinds only keep strangers off.
        whole_nodes: options.has("exclusive")
            && !matches!(options.get("exclusive"), Some("user" | "mcs" | "topo")),
        overcommit: options.has("overcommit"),
        ..Layout::default()
    };
    if let Some(each) = options.read("gpus-per-socket", |text| counted(values::gpus(text)))? {
        let sockets = options.number::<u32>("sockets-per-node")?;
        let sockets = sockets.ok_or_else(|| {
            Refusal::new("--gpus-per-socket option requires --sockets-per-node specification")
        })?;
        layout.gpus_per_node = layout.gpus_per_node.max(each.saturating_mul(sockets));
    }
    for item in options.list("tres-per-task") {
        let item = item.replace('=', ":");
        match item.strip_prefix("cpu:") {
            Some(count) => {
                layout.cpus_per_task = count
                    .parse()
                    .map_err(|_| Refusal::invalid("tres-per-task"))?
            }
            None => layout.gpus_per_task = counted(values::gres(&item)).ok_or_else(no_gres)?,
        }
    }
    if let Some((name, text)) = options.last_of(&["mem", "mem-per-cpu", "mem-per-gpu"]) {
        match (
            name,
            values::memory(text).ok_or_else(|| Refusal::invalid(name))?,
        ) {
            (_, 0) => layout.all_memory = true,
            ("mem", bytes) => layout.mem_per_node_bytes = bytes,
            ("mem-per-cpu", bytes) => layout.mem_per_cpu_bytes = bytes,
            (_, bytes) => layout.mem_per_gpu_bytes = bytes,
        }
    }
    Ok((layout, models))
}

fn group(options: &Options, warnings: &mut Vec<String>) -> Result<GroupSpec, Refusal> {
    let (mut layout, models) = layout(options)?;
    if matches!(options.get("exclusive"), Some("user" | "mcs" | "topo")) {
        return Err(Refusal::new(
            "Berth has no --exclusive=user, mcs or topo: use --exclusive alone",
        ));
    }
    let no_features = || {
        Refusal::new(
            "Invalid feature specification: features have `&`, `|` and brackets between them, and no counts; use components for those",
        )
    };
    layout.features =
        values::features(options.get("constraint").unwrap_or_default()).ok_or_else(no_features)?;
    let mut nodes = options.read("nodelist", values::nodes)?.unwrap_or_default();
    nodes.sort();
    crate::step::check(options)?;
    if crate::step::is_arbitrary(options) {
        hold_listed_tasks(&mut layout, &nodes);
    }
    // Other layouts get the fewest nodes in any case.
    if options.has("use-min-nodes") && layout.is_per_node() {
        layout.max_nodes = 0;
    }
    nodes.dedup();
    let named = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
    if named > 0 && layout.nodes > named {
        return Err(Refusal::new(format!(
            "--nodelist names {named} of {} nodes: list every acceptable node, or none",
            layout.nodes
        )));
    }
    if layout.nodes == 0 {
        layout.nodes = if layout.tasks > 0 {
            named.min(layout.tasks)
        } else {
            named
        };
    }
    if (1..layout.nodes).contains(&layout.tasks) {
        warnings.push(format!(
            "can't run {} processes on {} nodes, setting nnodes to {0}",
            layout.tasks, layout.nodes
        ));
        (layout.nodes, layout.max_nodes) = (layout.tasks, 0);
    }
    let mut group = GroupSpec {
        nodes,
        exclude_nodes: options.read("exclude", values::nodes)?.unwrap_or_default(),
        layout: Some(Arc::new(layout)),
        ..GroupSpec::default()
    };
    group.resources.gpu_types = models;
    let scratch = options
        .read("tmp", |text| {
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

/// Makes room for a task for each entry of a sorted list of nodes.
fn hold_listed_tasks(layout: &mut Layout, nodes: &[String]) {
    let count = |entries: &[String]| u32::try_from(entries.len()).unwrap_or(u32::MAX);
    if layout.tasks == 0 {
        layout.tasks = count(nodes);
    }
    let most = nodes
        .chunk_by(|a, b| a == b)
        .map(count)
        .max()
        .filter(|_| !layout.overcommit);
    let cpus = most
        .unwrap_or(0)
        .saturating_mul(layout.cpus_per_task.max(1));
    layout.cpus_per_node = layout.cpus_per_node.max(cpus);
}

fn array(text: &str) -> Option<ArraySpec> {
    let (indices, limit) = text.split_once('%').unwrap_or((text, "0"));
    Some(ArraySpec {
        indices: indices.trim_matches(['[', ']']).parse().ok()?,
        limit: limit.parse().ok()?,
        ..ArraySpec::default()
    })
}

fn book(spec: &mut JobSpec, options: &Options) {
    let mut booking = spec.booking.as_deref().cloned().unwrap_or_default();
    for (name, own) in [
        ("account", &mut booking.account),
        ("qos", &mut booking.qos),
        ("comment", &mut booking.comment),
        ("wckey", &mut booking.wckey),
        ("reservation", &mut booking.reservation),
    ] {
        options.get(name).inspect(|text| (*text).clone_into(own));
    }
    let mut queues = options
        .get("partition")
        .unwrap_or_default()
        .split(',')
        .filter(|name| !name.is_empty())
        .map(str::to_owned);
    if let Some(first) = queues.next() {
        (spec.queue, booking.other_queues) = (first, queues.collect());
    }
    spec.booking = (booking != Booking::default()).then(|| Arc::new(booking));
}

fn notify(spec: &mut JobSpec, options: &Options) -> Result<(), Refusal> {
    let mut on = std::collections::BTreeSet::new();
    for kind in options.list("mail-type") {
        match kind.to_uppercase().as_str() {
            "END" | "ALL" => _ = on.insert(Occasion::End),
            "FAIL" | "TIME_LIMIT" | "INVALID_DEPEND" => _ = on.insert(Occasion::Failure),
            "NONE" | "BEGIN" | "REQUEUE" | "STAGE_OUT" | "ARRAY_TASKS" | "TIME_LIMIT_90"
            | "TIME_LIMIT_80" | "TIME_LIMIT_50" => {}
            _ => return Err(Refusal::invalid("mail-type")),
        }
    }
    if !on.is_empty() {
        let to = options
            .list("mail-user")
            .into_iter()
            .filter(|to| to.contains('@') && is_address(to))
            .map(str::to_owned);
        spec.notify = Some(Arc::new(Notify {
            on: on.into_iter().collect(),
            to: to.collect(),
            ..Notify::default()
        }));
    }
    Ok(())
}

/// True for `--open-mode=append`.
///
/// # Errors
/// For another word than that and `truncate`.
pub fn appends(options: &Options) -> Result<Option<bool>, Refusal> {
    options.read("open-mode", |text| {
        text.chars()
            .next()
            .filter(|first| "aAtT".contains(*first))
            .map(|first| first.eq_ignore_ascii_case(&'a'))
    })
}

fn set_up(
    spec: &mut JobSpec,
    held_for: HeldFor,
    options: &Options,
    caller: &Caller,
) -> Result<(), Refusal> {
    let mut setup = spec.setup.as_deref().cloned().unwrap_or_default();
    if held_for == HeldFor::Script {
        let file = |name: &str| {
            if name.eq_ignore_ascii_case("none") {
                "/dev/null".to_owned()
            } else {
                name.to_owned()
            }
        };
        let usual = if spec.array.is_some() {
            "slurm-%A_%a.out"
        } else {
            "slurm-%j.out"
        };
        setup.output = file(options.get("output").unwrap_or(usual));
        setup.error = options.get("error").map(file).unwrap_or_default();
        setup.append = appends(options)?.unwrap_or(false);
    }
    setup.image = image(options, &caller.directory).or(setup.image);
    spec.setup = (setup != Setup::default()).then(|| Arc::new(setup));
    Ok(())
}

/// What pyxis' options name.
pub fn image(options: &Options, directory: &str) -> Option<Image> {
    let named = options.get("container-image")?;
    let source = match named.starts_with(['/', '.'])
        || named.ends_with(".sqsh")
        || named.ends_with(".sif")
    {
        true => absolute(named, directory),
        false => format!(
            "docker://{}",
            named.trim_start_matches("docker://").replacen('#', "/", 1)
        ),
    };
    Some(Image {
        source,
        pinned: String::new(),
        mounts: mounts(options, directory),
    })
}

/// What `--container-mounts` names.
pub fn mounts(options: &Options, directory: &str) -> Vec<Mount> {
    let mount = |text: &str| {
        let parts = Vec::from_iter(text.split(':'));
        let source = absolute(parts[0], directory);
        Mount {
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

fn order(
    spec: &mut JobSpec,
    options: &Options,
    caller: &Caller,
) -> Result<Vec<(Named, When)>, Refusal> {
    let starts = &mut spec.starts;
    starts.held |= options.has("hold");
    let begin = options.read("begin", |text| {
        values::moment(text, caller.now_ms, &caller.zone, Nearest::Next)
    })?;
    starts.begin_ms = begin
        .filter(|ms| *ms > caller.now_ms)
        .unwrap_or(starts.begin_ms);
    let ends = options.read("kill-on-invalid-dep", |text| {
        ["no", "yes"]
            .iter()
            .position(|own| text.eq_ignore_ascii_case(own))
    })?;
    starts.unmet = if ends == Some(1) {
        Unmet::End
    } else {
        Unmet::Hold
    };
    let text = options.get("dependency").unwrap_or_default();
    let after = dependency::read(text, "Batch job submission failed: Job dependency problem")?;
    starts.one_at_a_time |= after.one_at_a_time;
    starts.one_of |= after.one_of;
    starts.delay_ms = starts.delay_ms.max(after.delay_ms);
    // A job that is no array has no element to correspond with.
    let each = if spec.array.is_some() {
        When::Each
    } else {
        When::Ok
    };
    let kind = |(job, when)| (job, if when == When::Each { each } else { when });
    Ok(after.jobs.into_iter().map(kind).collect())
}

/// True if the signal before the time limit is for the script.
fn warn(spec: &mut JobSpec, options: &Options) -> Result<bool, Refusal> {
    let read = |text: &str| {
        let (whom, text) = text.split_once(':').unwrap_or(("", text));
        let (signal, seconds) = text.split_once('@').unwrap_or((text, "60"));
        Some((
            whom.contains(['B', 'b']),
            values::signal(signal)?,
            seconds.parse::<u16>().ok()?,
        ))
    };
    let Some((is_for_script, signal, seconds)) = options.read("signal", read)? else {
        return Ok(false);
    };
    let before_ms = u64::from(seconds.max(1)) * 1_000;
    spec.tasks.signal = Some(LimitSignal { signal, before_ms });
    Ok(is_for_script)
}
