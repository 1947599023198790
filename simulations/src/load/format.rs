//! The trace formats, and the entry point that dispatches to their loaders.

use std::path::PathBuf;

use clap::ValueEnum;

use super::{
    ClusterLimits, LoadedTrace, berth, berth_csv, dlrm, genai, helios, openb, pai, philly,
    philly_gavel, sacct, sia, swf,
};
use crate::input::{InputError, InputLocation, InputSource};

/// How a workload is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum TraceFormat {
    /// Sia and Pollux workloads with measured scaling profiles.
    Sia,
    /// Philly (Microsoft 2017): cluster_job_log as published, or tables of its jobs.
    Philly,
    /// Philly as Gavel wrote it: one virtual cluster per file.
    PhillyGavel,
    /// Helios (SenseTime 2020): cluster_log.csv as published, or reduced.
    Helios,
    /// Alibaba openb (gpu-v2023).
    Openb,
    /// Alibaba PAI (gpu-v2020): pai_task_table as published, or reduced.
    Pai,
    /// Alibaba DLRM (gpu-v2025): instances of inference services.
    Dlrm,
    /// Alibaba GenAI (v2026): requests to image-generation services.
    Genai,
    /// The Standard Workload Format of the Parallel Workloads Archive.
    Swf,
    /// What `sacct -P` prints: see docs/reference/workloads.md for the columns.
    #[value(alias = "slurm")]
    Sacct,
    /// The finished jobs in a file that `berth backup` made.
    Berth,
    /// Berth's own table of jobs, which `generate` writes.
    BerthCsv,
}

impl TraceFormat {
    /// The format's name on the command line.
    pub fn name(&self) -> String {
        let value = self.to_possible_value();
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

/// Additional inputs that some formats need.
#[derive(Clone, Debug, Default)]
pub struct LoadOptions {
    /// The workload's throughput profiles or rates; `None` searches the default locations.
    pub profiles: Option<PathBuf>,
    /// A file of arrival orders, and the seed to use from it.
    pub arrivals: Option<(PathBuf, u64)>,
    pub sia_options: sia::SiaOptions,
}

impl LoadOptions {
    /// Rejects options that do not apply to the format.
    fn validate(&self, format: TraceFormat) -> Result<(), InputError> {
        let unsupported = |option: &str, formats: &str| {
            let message = format!("workloads of the format {} have none", format.name());
            let hint = format!("leave it out; it belongs to {formats}");
            // The option takes the place of the file name at the start of the message.
            Err(InputLocation::file(&option.into()).error(message, hint))
        };
        if self.arrivals.is_some() && format != TraceFormat::Openb {
            return unsupported("--arrivals", "openb");
        }
        let uses_profiles = matches!(format, TraceFormat::Sia | TraceFormat::PhillyGavel);
        if self.profiles.is_some() && !uses_profiles {
            return unsupported("--profiles", "sia and philly-gavel");
        }
        Ok(())
    }
}

/// Loads a workload.
///
/// # Errors
/// Fails with the file, line and column if the input is invalid, or if one of `options` does not apply to the format.
pub fn load(
    format: TraceFormat,
    source: InputSource,
    options: &LoadOptions,
    limits: &ClusterLimits,
) -> Result<LoadedTrace, InputError> {
    options.validate(format)?;
    let profiles = options.profiles.as_deref();
    match format {
        TraceFormat::Sia => sia::load(source, profiles, limits, &options.sia_options),
        TraceFormat::Philly => philly::load(source, limits),
        TraceFormat::PhillyGavel => philly_gavel::load(source, profiles, limits),
        TraceFormat::Helios => helios::load(source, limits),
        TraceFormat::Openb => match &options.arrivals {
            None => openb::load(source, limits),
            Some((path, seed)) => {
                let arrivals = openb::ArrivalOrder::read(InputSource::open(path)?, *seed)?;
                openb::load_packing(source, &arrivals)
            }
        },
        TraceFormat::Pai => pai::load(source, limits),
        TraceFormat::Dlrm => dlrm::load(source, limits),
        TraceFormat::Genai => genai::load(source, limits),
        TraceFormat::Swf => swf::load(source, limits),
        TraceFormat::Sacct => sacct::load(source, limits),
        TraceFormat::Berth => berth::load(source.path(), limits),
        TraceFormat::BerthCsv => berth_csv::load(source, limits),
    }
}
