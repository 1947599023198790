//! Workloads of Sia and Pollux: `name,time,application,num_replicas,batch_size[,category]`. The applications' speed
//! profiles come from a separate archive.
//!
//! Source: Jayaram Subramanya et al., SOSP 2023, section 4.1, and the artifact's `workloads/`. `num_replicas` and
//! `batch_size` are what a user who tunes a job by hand would ask for.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_config::closest_match;
use berth_types::{GroupSpec, JobSpec, MILLI};
use berth_world::workload_sim::adaptive::{AdaptiveModel, BatchTuning, SpeedKnowledge};
use berth_world::workload_sim::{JobTruth, TraceJob};

use super::sia_profiles::{self, Applications, GPU_TYPES};
use super::{ClusterLimits, LoadedTrace, TimeOrigin, TraceBuilder};
use crate::input::{
    InputError, InputLocation, InputSource, TableColumn, TableDialect, TableReader, TableRow,
    traces_dir,
};
use crate::synthetic::worker_group;

const PROFILES_ARCHIVE: &str = "scaling_profiles.tar.gz";
/// The artifact's limit on a job's GPUs.
const MAX_GPUS: u32 = 64;
/// The largest plausible batch size.
const MAX_BATCH: u32 = 1 << 24;

/// How the jobs of a Sia workload behave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SiaOptions {
    /// Jobs run only at their requested size, for schedulers that do not resize.
    pub is_rigid: bool,
    /// How jobs tune their batch size. Rigid jobs do not.
    pub tuning: BatchTuning,
    /// The scheduler's knowledge of job throughput.
    pub knowledge: SpeedKnowledge,
    /// The size up to which a job that tunes its batch may grow.
    pub max_gpus: u32,
}

impl Default for SiaOptions {
    fn default() -> Self {
        Self {
            is_rigid: false,
            tuning: BatchTuning::PerModel,
            knowledge: SpeedKnowledge::Learned,
            max_gpus: MAX_GPUS,
        }
    }
}

impl SiaOptions {
    /// Fixed sizes and batches.
    pub fn rigid() -> Self {
        Self {
            is_rigid: true,
            tuning: BatchTuning::Fixed,
            ..Self::default()
        }
    }
}

/// Loads a workload. Without `profiles`, looks for the archive next to the workload, in its parent directories, and in
/// `sia-2023` under `BERTH_TRACES`.
pub fn load(
    source: InputSource,
    profiles: Option<&Path>,
    limits: &ClusterLimits,
    options: &SiaOptions,
) -> Result<LoadedTrace, InputError> {
    let path = find_profiles(&source, profiles)?;
    let mut types = GPU_TYPES.to_vec();
    types.retain(|gpu_type| limits.has_model(gpu_type.model));
    // Without a cluster, or if it has none of these GPUs, load all types.
    if types.is_empty() {
        types = GPU_TYPES.to_vec();
    }
    let applications = sia_profiles::read(&path, &types)?;
    read(source, &applications, limits, options)
}

/// Loads a workload whose application profiles have already been read.
pub fn read(
    source: InputSource,
    applications: &Applications,
    limits: &ClusterLimits,
    options: &SiaOptions,
) -> Result<LoadedTrace, InputError> {
    let name = source.stem();
    let mut table = TableReader::open(source, TableDialect::CSV)?;
    let columns = SiaColumns::from_table(&table)?;
    let mut builder = TraceBuilder::new(limits).with_error_columns("name", "");
    while let Some(row) = table.next_row()? {
        let job = columns.parse_job(&row, applications, options)?;
        builder.push(row.location(), job)?;
    }
    Ok(builder.finish(&name, TimeOrigin::Kept, None))
}

struct SiaColumns {
    name: TableColumn,
    time: TableColumn,
    application: TableColumn,
    gpus: TableColumn,
    batch: TableColumn,
    category: Option<TableColumn>,
}

impl SiaColumns {
    fn from_table(table: &TableReader) -> Result<Self, InputError> {
        Ok(Self {
            name: table.column("name")?,
            time: table.column("time")?,
            application: table.column("application")?,
            gpus: table.column("num_replicas")?,
            batch: table.column("batch_size")?,
            category: table.optional_column("category"),
        })
    }

    fn parse_job(
        &self,
        row: &TableRow<'_>,
        applications: &Applications,
        options: &SiaOptions,
    ) -> Result<TraceJob, InputError> {
        let key = row.text(&self.name)?.to_owned();
        let family = row.text(&self.application)?;
        let Some(application) = applications.get(family) else {
            let suggestion = closest_match(family, applications.keys().map(String::as_str));
            let hint = match suggestion {
                Some(suggestion) => format!("the nearest is `{suggestion}`"),
                None => "is this the archive that belongs to the workload?".to_owned(),
            };
            let message = format!("no profiles are known for `{family}`");
            return Err(row.error(&self.application, message, &hint));
        };

        let gpus = row.count(&self.gpus, MAX_GPUS)?.max(1);
        let requested_batch = row.count(&self.batch, MAX_BATCH)?;
        let min_batch = application.initial_batch();
        let max_batch = application.max_batch();
        if !(min_batch..=max_batch).contains(&requested_batch) {
            let message = format!("`{requested_batch}` is not a valid batch size for `{family}`");
            let hint = format!("from {min_batch} to {max_batch}");
            return Err(row.error(&self.batch, message, &hint));
        }

        let (is_rigid, tuning) = self.parse_category(row, options)?;
        let (min_workers, max_workers) = match (is_rigid, tuning) {
            (true, _) => (gpus, gpus),
            // The user tuned the batch for `gpus`, so a job that keeps it may only shrink.
            (false, BatchTuning::Fixed) => (1, gpus),
            (false, _) => (1, options.max_gpus),
        };
        let truth = AdaptiveModel {
            application: Arc::clone(application),
            tuning,
            knowledge: options.knowledge,
            requested_batch,
            max_workers,
            // As in the published simulator, moving to equivalent nodes costs no restart.
            free_moves: true,
        };
        Ok(TraceJob {
            submit_ms: row.seconds_as_ms(&self.time)?,
            spec: Arc::new(job_spec(&key, family, min_workers, max_workers)),
            key,
            truth: JobTruth::Model(Arc::new(truth)),
        })
    }

    /// Returns whether the job is rigid, and how it tunes its batch size.
    fn parse_category(
        &self,
        row: &TableRow<'_>,
        options: &SiaOptions,
    ) -> Result<(bool, BatchTuning), InputError> {
        let Some(category) = &self.category else {
            return Ok((options.is_rigid, options.tuning));
        };
        match row.text(category)? {
            "adaptive" | "" => Ok((options.is_rigid, options.tuning)),
            "scale-gpus" => Ok((options.is_rigid, BatchTuning::Fixed)),
            "rigid" => Ok((true, BatchTuning::Fixed)),
            other => {
                let message = format!("`{other}` is not a category");
                Err(row.error(category, message, "adaptive, scale-gpus or rigid"))
            }
        }
    }
}

fn job_spec(key: &str, family: &str, min_workers: u32, max_workers: u32) -> JobSpec {
    let worker = GroupSpec {
        max_workers,
        ..worker_group("replayed", min_workers, MILLI)
    };
    JobSpec {
        name: key.to_owned(),
        user: "unknown".into(),
        groups: vec![worker].into(),
        labels: [("family".to_owned(), family.to_owned())].into(),
        ..JobSpec::default()
    }
}

fn find_profiles(source: &InputSource, explicit: Option<&Path>) -> Result<PathBuf, InputError> {
    if let Some(path) = explicit {
        return Ok(path.to_owned());
    }
    let ancestors = source.path().ancestors().skip(1).map(Path::to_owned);
    let traces = traces_dir().map(|traces| traces.join("sia-2023"));
    let mut paths = ancestors
        .chain(traces)
        .map(|folder| folder.join(PROFILES_ARCHIVE));
    paths.find(|path| path.is_file()).ok_or_else(|| {
        let message =
            format!("{PROFILES_ARCHIVE}, which has the speed of each application, was not found");
        let hint = "name it with --profiles, or set BERTH_TRACES to the folder of traces";
        InputLocation::file(source.name()).error(message, hint)
    })
}
