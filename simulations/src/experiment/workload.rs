//! The workload and the cluster that a command line names.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use berth_baselines::{by_name_for, by_name_with};
use berth_planner::policy::Policy;
use berth_policy::packing::Workload as Typical;
use berth_policy::{Fifo, NameError};
use berth_types::{DEFAULT_QUEUE, Sharing};
use berth_world::workload_sim::{
    Cluster, Faults, Foresight, Rounds, Scaling, Setting, Trace, TraceJob,
};
use clap::{Args, ValueEnum};

use super::bounds::Bound;
use super::costs::StopCosts;
use super::lending::LEND;
use super::step_times::Steps;
use super::waits::Waits;
use crate::cluster;
use crate::input::Source;
use crate::load::openb::Arrivals;
use crate::load::outages::OutageTrace;
use crate::load::sia::Reading;
use crate::load::speeds::SpeedTable;
use crate::load::{self, Extras, Format, Limits, Loaded};
use crate::reproduce::sia;

/// Highest factor on the arrival rate.
const MAX_LOAD: f64 = 1e6;

/// Said when an order's ranks are replaced.
const RANKS: &str = "the order's node ranks are those that FGD's simulator draws if nothing else draws; the published \
                     runs' are taken instead (docs/design/policies.md)";

/// What runs on what.
#[derive(Clone, Debug, Args)]
pub struct WorkloadOptions {
    /// The workload trace, plain or gzip; `-` is standard input.
    #[arg(long, value_name = "FILE")]
    pub trace: PathBuf,
    /// The trace format; by default, detected from the start of the file.
    #[arg(long, value_enum)]
    pub format: Option<Format>,
    /// A cluster file, or the name of a published cluster: sia-het64, sia-hom64-t4, openb, venus, philly-vc, lingjun, kth. For the format
    /// berth, the default is the backup's nodes.
    #[arg(long, value_name = "FILE-OR-NAME")]
    pub cluster: Option<String>,
    /// Multiply the arrival rate by this factor.
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0)]
    pub load: f64,
    /// Throughput profiles, for the formats sia and philly-gavel; by default, looked up next to the trace and in BERTH_TRACES.
    #[arg(long, value_name = "FILE")]
    pub profiles: Option<PathBuf>,
    /// Slow down jobs that share a GPU, using Gavel's simulation_throughputs.json (by default the copy in BERTH_TRACES). Unmeasured
    /// pairs get the mean slowdown.
    #[arg(long, value_name = "FILE", num_args = 0..=1)]
    pub interference: Option<Option<PathBuf>>,
    /// How fast job families are on each GPU model: a CSV file with the columns family, gpu_model and speed, Gavel's
    /// simulation_throughputs.json, or the folder of Zeus' traces.
    #[arg(long, value_name = "FILE")]
    pub speeds: Option<PathBuf>,
    /// When nodes fail and return: a CSV file with the columns node, start_s and end_s, or InfiniteHBD's fault_trace.json.
    #[arg(long, value_name = "FILE")]
    pub outages: Option<PathBuf>,
    /// Under `learned`, let jobs share GPUs with low utilisation: among the jobs of one `user`, or among `all`.
    #[arg(long, value_name = "WITH", value_parser = sharing)]
    pub share_gpus: Option<Sharing>,
    /// Step times of elastic jobs by family, GPU model and shape (docs/reference/workloads.md). The default is typical data-parallel
    /// scaling.
    #[arg(long, value_name = "FILE")]
    pub steps: Option<PathBuf>,
    /// Recorded arrival orders for bin-packing runs, in which no job finishes and jobs that do not fit are rejected.
    #[arg(long, value_name = "TSV", requires = "arrival_seed")]
    pub arrivals: Option<PathBuf>,
    /// Which order of --arrivals to use.
    #[arg(long, value_name = "N", requires = "arrivals")]
    pub arrival_seed: Option<u64>,
    /// Skip jobs that are larger than the cluster, instead of rejecting the workload.
    #[arg(long)]
    pub skip_oversized: bool,
    /// Only the first N jobs.
    #[arg(long, value_name = "N")]
    pub first: Option<usize>,
    /// Schedule at this fixed interval instead of on every event. The format sia defaults to the published 60s or 360s.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub round: Option<Duration>,
    /// Which job runtimes the policy sees.
    #[arg(long, value_enum, default_value_t = Known::Asked)]
    pub durations: Known,
    /// What being stopped costs recorded jobs.
    #[command(flatten)]
    pub costs: StopCosts,
    /// What they can do about their size.
    #[command(flatten)]
    pub resizing: super::lending::Resizing,
    /// What they and their users do that the trace does not record.
    #[command(flatten)]
    pub habits: super::behaviour::Habits,
    /// Run the policy as published, without the scheduling guarantees that masters enforce.
    #[arg(long)]
    pub no_guarantees: bool,
}

fn sharing(text: &str) -> Result<Sharing, String> {
    let named = Sharing::ALL
        .into_iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(text));
    named
        .map(|(_, sharing)| sharing)
        .ok_or_else(|| "`off`, `user` or `all`".to_owned())
}

impl WorkloadOptions {
    /// The format that is named, or that the file's beginning tells.
    ///
    /// # Errors
    /// If none is named and the file cannot be read, is like none, or is standard input, which is read only once.
    pub fn format(&self) -> anyhow::Result<Format> {
        if let Some(format) = self.format {
            return Ok(format);
        }
        ensure!(
            self.trace.as_os_str() != "-",
            "--format is missing; hint: the format is detected for files, but not for standard input"
        );
        Ok(load::guess(&mut Source::open(&self.trace)?)?)
    }
}

/// A word on jobs that only fit once pools have grown, if there are some.
fn beyond_first_nodes(cluster: &Cluster, trace: &Trace) -> Option<String> {
    let first = Limits::of(&Cluster {
        later: Vec::new(),
        ..cluster.clone()
    });
    let jobs = trace.jobs.iter();
    match jobs
        .filter(|job| first.never_fits(&job.spec).is_some())
        .count()
    {
        0 => None,
        jobs => Some(format!(
            "{jobs} jobs only fit once pools have grown, and never start here; hint: a policy such as autoscale+fifo"
        )),
    }
}

/// What policies are told of durations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Known {
    /// The users' estimates.
    Asked,
    /// The true runtimes, which some published policies assume.
    True,
}

/// A workload on its cluster, ready to run under any policy and seed.
#[derive(Clone, Debug)]
pub struct Workload {
    /// All but the seed.
    pub setting: Setting,
    /// Whether it is a packing run.
    pub packing: bool,
    /// What is known beforehand of what jobs ask for; empty if nothing is.
    pub typical: Typical,
    /// What was left out when it was read, in words.
    pub notes: Vec<String>,
    /// If it is no policy that is measured but a bound: its name, and which.
    pub bound: Option<(String, Bound)>,
    /// The waits under the site's own scheduler, if the log has them.
    pub recorded_waits: Option<Waits>,
}

impl Workload {
    /// Reads all files. How jobs of the format sia behave, and how often the scheduler looks at them, depends on the
    /// policy.
    ///
    /// # Errors
    /// If a file is not sound, or an option is out of its range.
    pub fn open(options: &WorkloadOptions, policy: &str) -> anyhow::Result<Self> {
        ensure!(
            options.load.is_finite() && options.load > 0.0 && options.load <= MAX_LOAD,
            "--load {}: invalid factor; hint: a number above 0, such as 1.5",
            options.load
        );
        let format = options.format()?;
        let (mut cluster, faults) = open_cluster(options, format)?;
        let mut limits = Limits::of(&cluster);
        limits.skip_oversized = options.skip_oversized;
        let (reading, round) = match format {
            Format::Sia => sia_rules(policy),
            _ => (Reading::default(), None),
        };
        let extras = Extras {
            profiles: options.profiles.clone(),
            arrivals: options.arrivals.clone().zip(options.arrival_seed),
            reading,
        };
        let source = Source::open_shown(&options.trace)?;
        let loaded = load::load(format, source, &extras, &limits)?;
        check_not_empty(&loaded, &options.trace)?;
        let mut notes = notes(&loaded);
        if options.format.is_none() {
            notes.insert(0, format!("read as --format {}", format.name()));
        }
        if let (Some(path), Some(seed)) = (&options.arrivals, options.arrival_seed) {
            let mut arrivals = Arrivals::read(Source::open(path)?, seed)?;
            if arrivals.as_published(seed, &loaded.typical, cluster.milligpu()) {
                notes.push(RANKS.to_owned());
            }
            arrivals.arrange(&mut cluster)?;
        }
        if !policy.contains("autoscale") {
            notes.extend(beyond_first_nodes(&cluster, &loaded.trace));
        }
        let typical = Typical::of(loaded.typical.iter().map(|spec| &**spec));
        let trace = scaled(loaded.trace, options.load, options.first);
        let mut workload = Self::of(cluster, trace);
        workload.notes = notes;
        workload.recorded_waits = Waits::recorded(&workload.setting.trace, &loaded.waits_ms);
        workload = workload.under(policy);
        workload.setting.faults = faults;
        if let Some(named) = &options.interference {
            let path = match named {
                Some(named) => named.clone(),
                None => load::interference::usual_file()?,
            };
            load::interference::apply(&path, &mut workload.setting)?;
        }
        workload.typical = typical;
        workload.packing = extras.arrivals.is_some();
        if let Some(round) = options.round.or(round) {
            let ms = u64::try_from(round.as_millis()).unwrap_or(u64::MAX);
            ensure!(
                ms > 0,
                "--round 0: the interval must be positive; hint: such as 60s"
            );
            workload.setting.rounds = Rounds::Every { ms };
        }
        workload.treat_jobs(options)?;
        workload.apply_measurements(options, format)?;
        options.resizing.apply(&mut workload.setting, policy);
        Ok(workload)
    }

    /// What a backup or other files say of the cluster.
    fn apply_measurements(
        &mut self,
        options: &WorkloadOptions,
        format: Format,
    ) -> anyhow::Result<()> {
        let (setting, notes) = (&mut self.setting, &mut self.notes);
        if format == Format::Berth {
            notes.extend(load::berth::with_its_queues_and_speeds(
                &options.trace,
                setting,
            )?);
        }
        if let Some(path) = &options.speeds {
            notes.extend(SpeedTable::read(path)?.apply(setting)?);
        }
        if let Some(path) = &options.outages {
            notes.extend(OutageTrace::read(path)?.apply(setting));
        }
        if let Some(with) = options.share_gpus {
            let queues = setting
                .cluster
                .queues
                .keys()
                .cloned()
                .chain([DEFAULT_QUEUE.to_owned()]);
            setting.share_gpus = queues.map(|name| (name, with)).collect();
        }
        Ok(())
    }

    /// What recorded jobs pay for being stopped, and what policies are told of them.
    fn treat_jobs(&mut self, options: &WorkloadOptions) -> anyhow::Result<()> {
        options.habits.apply(&mut self.setting);
        if options.no_guarantees || self.packing {
            self.setting.guarantees = berth_world::workload_sim::Guarantees::Off;
        }
        // In a packing run nobody leaves, so nobody starts again.
        if !self.packing {
            self.setting.overheads = options.costs.overheads();
        }
        let takes_more = |job: &TraceJob| {
            let mut groups = job.spec.groups.iter();
            groups.any(|group| group.max_workers > group.min_workers)
        };
        if self.setting.trace.jobs.iter().any(takes_more) {
            self.setting.scaling = Scaling::Usual;
        }
        self.setting.foresight = match options.durations {
            Known::Asked => Foresight::Blind,
            Known::True => Foresight::True,
        };
        if let Some(path) = &options.steps {
            let (overhead, cluster) = (self.setting.overheads.usual, &self.setting.cluster);
            let trace = Arc::make_mut(&mut self.setting.trace);
            Steps::read(path)?.give(trace, cluster, overhead);
        }
        Ok(())
    }

    /// The same for another policy or bound, if jobs behave under both alike.
    pub fn under(mut self, policy: &str) -> Self {
        self.bound = Bound::of(policy).map(|bound| (policy.to_owned(), bound));
        self
    }

    /// A policy by name, told what is known beforehand of the jobs. Under a bound it is the policy behind it; if there is
    /// none, one that is never asked.
    ///
    /// # Errors
    /// If there is none of this name.
    pub fn policy(&self, name: &str) -> Result<Box<dyn Policy>, NameError> {
        let name = name.strip_prefix(LEND).unwrap_or(name);
        match Bound::of(name) {
            Some(Bound::Knowing { policy }) => by_name(&policy),
            Some(Bound::Alone) => Ok(Box::new(Fifo::default())),
            None => by_name_for(name, |path| std::fs::read(path), &self.typical),
        }
    }

    /// A trace on a cluster, rounds whenever something happens.
    pub fn of(cluster: Cluster, trace: Trace) -> Self {
        Self {
            setting: Setting::new(Arc::new(cluster), Arc::new(trace)),
            packing: false,
            typical: Typical::default(),
            notes: Vec::new(),
            bound: None,
            recorded_waits: None,
        }
    }
}

/// A policy by name, with files that its settings name.
///
/// # Errors
/// If there is none of this name, or a setting does not hold.
pub fn by_name(name: &str) -> Result<Box<dyn Policy>, NameError> {
    by_name_with(name, |path| std::fs::read(path))
}

/// How jobs of Sia's workloads are read for a policy, and how often the scheduler looks. A policy that the published
/// setting does not know does not resize jobs, and looks as often as Sia.
fn sia_rules(policy: &str) -> (Reading, Option<Duration>) {
    let inner = policy.rsplit('+').next().unwrap_or(policy);
    let name = inner.split(':').next().unwrap_or(inner);
    let (reading, round_ms) = match sia::rules(name) {
        Ok((reading, round_ms, _)) => (reading, round_ms),
        Err(_) if Bound::of(name).is_some() => (Reading::default(), 60_000),
        Err(_) => (Reading::as_asked(), 60_000),
    };
    (reading, Some(Duration::from_millis(round_ms)))
}

/// The cluster that is named, or the backup's own.
fn open_cluster(options: &WorkloadOptions, format: Format) -> anyhow::Result<(Cluster, Faults)> {
    match &options.cluster {
        Some(named) => {
            let file = cluster::open(named)?;
            let faults = file.faults();
            Ok((file.cluster, faults))
        }
        None if format == Format::Berth => {
            Ok((load::berth::cluster(&options.trace)?, Faults::default()))
        }
        None => bail!(
            "--cluster is missing; hint: a cluster file, or one of {}",
            cluster::NAMES.join(", ")
        ),
    }
}

/// Refuses a workload of which nothing is left, and says why that is so.
pub(crate) fn check_not_empty(loaded: &Loaded, path: &Path) -> anyhow::Result<()> {
    let why: Vec<String> = notes(loaded)
        .iter()
        .map(|note| format!(", {note}"))
        .collect();
    ensure!(
        !loaded.trace.jobs.is_empty(),
        "{}: no job that could be replayed{}; hint: jobs must have run to their end, and --format and --cluster must suit the file",
        path.display(),
        why.concat()
    );
    Ok(())
}

/// What was left out when a workload was read, in words.
pub(crate) fn notes(loaded: &Loaded) -> Vec<String> {
    let mut notes = Vec::new();
    if loaded.oversized > 0 {
        notes.push(format!(
            "jobs left out: {}, larger than the cluster",
            loaded.oversized
        ));
    }
    let skipped = loaded.skipped.iter();
    notes.extend(skipped.map(|(why, count)| format!("rows left out: {count}, {why}")));
    let bad = &loaded.bad_rows;
    if bad.count > 0 {
        notes.push(format!("rows left out: {}, cannot be read", bad.count));
        notes.extend(bad.first.iter().map(ToString::to_string));
    }
    notes.extend_from_slice(&loaded.remarks);
    notes
}

/// The same jobs `load` times as fast, and only the first so many.
fn scaled(mut trace: Trace, load: f64, first: Option<usize>) -> Trace {
    if let Some(first) = first {
        trace.jobs.truncate(first);
    }
    if load != 1.0 {
        for job in &mut trace.jobs {
            job.submit_ms = (job.submit_ms as f64 / load).round() as u64;
        }
    }
    trace
}
