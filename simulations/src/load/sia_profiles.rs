//! Reads the Sia artifact's scaling profiles: step times of real GPUs by placement and batch size.
//!
//! The profiles are `APP/placements-TYPE.csv`, `APP/scalability-TYPE.csv` and `APP/validation-BATCH.csv` in a tar
//! archive, which may be compressed. Next to it, `interp_unmeasured.csv.gz` has values interpolated between the
//! measurements.
//!
//! Source: Jayaram Subramanya et al., SOSP 2023 (the artifact's `traces/`).

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use berth_planner::goodput::GradientNoise;
use berth_world::workload_sim::adaptive::{
    FitCache, MeasuredStepTime, StepTimeCurve, ThroughputProfile, TrainingApplication,
    smallest_rotation,
};

use crate::input::{
    InputError, InputLocation, InputSource, TableColumn, TableDialect, TableReader, TableRow,
    read_error,
};

const INTERPOLATED_FILE: &str = "interp_unmeasured.csv.gz";
const ARCHIVE_HINT: &str =
    "a tar with APP/placements-TYPE.csv and so on, as the Sia artifact has them";
const REFETCH_HINT: &str = "fetch the profiles again";
/// Limits on what is read from the archive.
const MAX_FILE_BYTES: u64 = 1 << 26;
const MAX_FILES: usize = 10_000;
/// Sanity limits. `MAX_GPUS` also bounds node counts.
const MAX_BATCH: u32 = 1 << 24;
const MAX_GPUS: u32 = 1 << 16;

/// A GPU type of the Sia artifact.
#[derive(Clone, Copy, Debug)]
pub struct GpuType {
    /// The name used in the artifact's file names.
    pub artifact_name: &'static str,
    /// The GPU model in cluster descriptions.
    pub model: &'static str,
    pub gpus_per_node: u32,
    /// The largest node count that was measured.
    pub max_nodes: u32,
}

/// GPU types, in the artifact's order.
pub const GPU_TYPES: [GpuType; 4] = [
    GpuType {
        artifact_name: "aws",
        model: "t4",
        gpus_per_node: 4,
        max_nodes: 16,
    },
    GpuType {
        artifact_name: "dgx-ext",
        model: "a100",
        gpus_per_node: 8,
        max_nodes: 2,
    },
    GpuType {
        artifact_name: "rtx",
        model: "rtx",
        gpus_per_node: 8,
        max_nodes: 3,
    },
    GpuType {
        artifact_name: "quad",
        model: "quad",
        gpus_per_node: 4,
        max_nodes: 1,
    },
];

/// An application's parameters. All but the size of its state are from the artifact's `applications.py` and
/// `simulator_config.py`.
#[derive(Clone, Copy, Debug)]
struct AppConstants {
    name: &'static str,
    epoch_count: usize,
    restart_s: u64,
    /// The restart time that the artifact's policy assumes.
    assumed_restart_s: u64,
    /// The factor by which the artifact's simulator lengthens the measured step times.
    step_time_factor: f64,
    /// The model's typical size, from which the size of its training state is estimated.
    parameters: u64,
    bytes_per_parameter: u64,
}

/// Training state per parameter: a four-byte weight, plus one such value for momentum or two for Adam.
const MOMENTUM_BYTES: u64 = 8;
const ADAM_BYTES: u64 = 12;

const APPLICATIONS: [AppConstants; 6] = [
    AppConstants {
        name: "cifar10",
        epoch_count: 100,
        restart_s: 50,
        assumed_restart_s: 30,
        step_time_factor: 1.8,
        parameters: 11_000_000,
        bytes_per_parameter: MOMENTUM_BYTES,
    },
    AppConstants {
        name: "bert",
        epoch_count: 2,
        restart_s: 120,
        assumed_restart_s: 120,
        step_time_factor: 1.2,
        parameters: 110_000_000,
        bytes_per_parameter: ADAM_BYTES,
    },
    AppConstants {
        name: "deepspeech2",
        epoch_count: 80,
        restart_s: 25,
        assumed_restart_s: 25,
        step_time_factor: 1.2,
        parameters: 87_000_000,
        bytes_per_parameter: MOMENTUM_BYTES,
    },
    AppConstants {
        name: "yolov3",
        epoch_count: 50,
        restart_s: 80,
        assumed_restart_s: 45,
        step_time_factor: 1.2,
        parameters: 62_000_000,
        bytes_per_parameter: MOMENTUM_BYTES,
    },
    AppConstants {
        name: "imagenet",
        epoch_count: 90,
        restart_s: 250,
        assumed_restart_s: 250,
        step_time_factor: 1.2,
        parameters: 26_000_000,
        bytes_per_parameter: MOMENTUM_BYTES,
    },
    AppConstants {
        name: "ncf",
        epoch_count: 10,
        restart_s: 15,
        assumed_restart_s: 30,
        step_time_factor: 1.5,
        parameters: 2_000_000,
        bytes_per_parameter: ADAM_BYTES,
    },
];

/// The artifact caps the micro-batch of one application on one GPU type, because larger batches run out of memory.
const CAPPED_APP: &str = "deepspeech2";
const CAPPED_GPU_TYPE: &str = "rtx";
const CAPPED_MICRO_BATCH: u32 = 57;

/// Applications by name.
pub type Applications = BTreeMap<String, Arc<TrainingApplication>>;

/// Reads the profiles of all applications on `types`.
///
/// # Errors
/// Reports file, line and column if the archive or one of its tables is malformed.
pub fn read(path: &Path, types: &[GpuType]) -> Result<Applications, InputError> {
    let files = unpack(path)?;
    let interpolated_path = path.with_file_name(INTERPOLATED_FILE);
    let interpolated = if interpolated_path.is_file() {
        read_interpolated(InputSource::open(&interpolated_path)?)?
    } else {
        InterpolatedCurves::new()
    };
    let mut applications = Applications::new();
    for constants in &APPLICATIONS {
        if files.keys().any(|(app, _)| app == constants.name) {
            let application = read_application(path, &files, &interpolated, constants, types)?;
            applications.insert(constants.name.to_owned(), Arc::new(application));
        }
    }
    if applications.is_empty() {
        let location = InputLocation::file(&path.display().to_string().into());
        return Err(location.error("it contains no known application", ARCHIVE_HINT));
    }
    Ok(applications)
}

/// File contents by application and file name.
type ArchiveFiles = BTreeMap<(String, String), Vec<u8>>;
/// A node count and a GPU count.
type JobSize = (u32, u32);
/// Step times, each with its local batch size.
type CurvePoints = Vec<(u32, MeasuredStepTime)>;
/// Curves by GPU type and application, then by job size.
type InterpolatedCurves = BTreeMap<(String, String), BTreeMap<JobSize, CurvePoints>>;
/// All measurements by job size, then by local batch size.
type TimesBySize = BTreeMap<JobSize, BTreeMap<u32, Vec<MeasuredStepTime>>>;

/// Reads the archive's CSV files into memory.
fn unpack(path: &Path) -> Result<ArchiveFiles, InputError> {
    let (name, bytes) = InputSource::open(path)?.into_reader();
    let archive_error = |source| match read_error(InputLocation::file(&name), source) {
        // An error without an OS code comes from the tar parser, not from the disk.
        InputError::Unreadable { source, .. } if source.raw_os_error().is_none() => {
            InputLocation::file(&name).error("no tar archive, or a damaged one", ARCHIVE_HINT)
        }
        error => error,
    };
    let mut archive = tar::Archive::new(bytes);
    let mut files = ArchiveFiles::new();
    for entry in archive.entries().map_err(archive_error)?.take(MAX_FILES) {
        let mut entry = entry.map_err(archive_error)?;
        let entry_path = entry.path().map_err(archive_error)?.into_owned();
        let folder = entry_path.parent().and_then(Path::file_name);
        let (Some(folder), Some(file)) = (folder, entry_path.file_name()) else {
            continue;
        };
        let folder = folder.to_string_lossy().into_owned();
        let file = file.to_string_lossy().into_owned();
        if !entry.header().entry_type().is_file() || !file.ends_with(".csv") {
            continue;
        }
        let mut contents = Vec::new();
        entry
            .by_ref()
            .take(MAX_FILE_BYTES)
            .read_to_end(&mut contents)
            .map_err(archive_error)?;
        files.insert((folder, file), contents);
    }
    Ok(files)
}

/// Returns `None` if the archive has no such file.
fn open_table(
    archive: &Path,
    files: &ArchiveFiles,
    app: &str,
    file: &str,
) -> Result<Option<TableReader>, InputError> {
    let Some(contents) = files.get(&(app.to_owned(), file.to_owned())) else {
        return Ok(None);
    };
    let name = format!("{}:{app}/{file}", archive.display());
    let source = InputSource::from_bytes(&name, contents.clone())?;
    TableReader::open(source, TableDialect::CSV).map(Some)
}

fn read_application(
    archive: &Path,
    files: &ArchiveFiles,
    interpolated: &InterpolatedCurves,
    constants: &AppConstants,
    types: &[GpuType],
) -> Result<TrainingApplication, InputError> {
    let app = constants.name;
    let (noise, progress_by_epoch) = read_validation(archive, files, constants)?;
    let mut profiles = Vec::new();
    for gpu_type in types {
        let placements_file = format!("placements-{}.csv", gpu_type.artifact_name);
        let Some(placements) = open_table(archive, files, app, &placements_file)? else {
            continue;
        };
        let scalability_file = format!("scalability-{}.csv", gpu_type.artifact_name);
        let scalability = open_table(archive, files, app, &scalability_file)?;
        let key = (gpu_type.artifact_name.to_owned(), app.to_owned());
        let interpolated_curves = interpolated.get(&key).cloned().unwrap_or_default();
        let mut profile = read_profile(gpu_type, placements, scalability, interpolated_curves)?;
        if app == CAPPED_APP && gpu_type.artifact_name == CAPPED_GPU_TYPE {
            profile.max_local_batch = CAPPED_MICRO_BATCH;
        }
        profiles.push(Arc::new(profile));
    }
    Ok(TrainingApplication {
        name: app.to_owned(),
        epoch_ends: progress_by_epoch,
        noise,
        restart_ms: constants.restart_s * 1000,
        state_bytes: constants.parameters * constants.bytes_per_parameter,
        estimated_restart_ms: constants.assumed_restart_s * 1000,
        slowdown: constants.step_time_factor,
        profiles,
        fit_cache: FitCache::default(),
    })
}

type NoiseByBatch = Vec<(u32, Vec<GradientNoise>)>;

/// Returns the gradient noise by batch size and epoch, and the progress at the end of each epoch (the minimum over all
/// batch sizes).
fn read_validation(
    archive: &Path,
    files: &ArchiveFiles,
    constants: &AppConstants,
) -> Result<(NoiseByBatch, Vec<f64>), InputError> {
    let mut noise = NoiseByBatch::new();
    let mut progress_by_epoch = vec![f64::INFINITY; constants.epoch_count];
    for (app, file) in files.keys().filter(|(app, _)| app == constants.name) {
        let batch = file
            .strip_prefix("validation-")
            .and_then(|rest| rest.strip_suffix(".csv"));
        let Some(batch) = batch.and_then(|batch| batch.parse::<u32>().ok()) else {
            continue;
        };
        let Some(mut table) = open_table(archive, files, app, file)? else {
            continue;
        };
        let progress = table.column("progress")?;
        let squared_norm = table.column("grad_sqr")?;
        let variance = table.column("grad_var")?;

        let mut rows = Vec::new();
        while let Some(row) = table.next_row()? {
            // Each row is an epoch, and a file may have more than the application runs.
            if let Some(min_progress) = progress_by_epoch.get_mut(rows.len()) {
                *min_progress = min_progress.min(row.number(&progress)?);
            }
            rows.push(GradientNoise {
                squared_norm: row.number(&squared_norm)?,
                variance: row.number(&variance)?,
            });
        }
        if batch == 0 {
            let message = "the batch size in the file's name is 0";
            return Err(InputLocation::file(table.file()).error(message, REFETCH_HINT));
        }
        if rows.len() < constants.epoch_count {
            let found = rows.len();
            let expected = constants.epoch_count;
            let message = format!("{found} epochs where {expected} are expected");
            let hint = "one row for each epoch; fetch the profiles again";
            return Err(InputLocation::file(table.file()).error(message, hint));
        }
        noise.push((batch, rows));
    }

    noise.sort_by_key(|(batch, _)| *batch);
    if noise.is_empty() {
        let location = InputLocation::file(&archive.display().to_string().into());
        let message = format!("{}/validation-BATCH.csv is missing", constants.name);
        return Err(location.error(message, REFETCH_HINT));
    }
    Ok((noise, progress_by_epoch))
}

fn read_profile(
    gpu_type: &GpuType,
    placements: TableReader,
    scalability: Option<TableReader>,
    interpolated_curves: BTreeMap<JobSize, CurvePoints>,
) -> Result<ThroughputProfile, InputError> {
    let mut profile = ThroughputProfile {
        gpu_model: gpu_type.model.into(),
        gpus_per_node: gpu_type.gpus_per_node,
        max_nodes: gpu_type.max_nodes,
        // `read_placements` lowers this to the smallest batch that was measured.
        min_local_batch: u32::MAX,
        ..ThroughputProfile::default()
    };
    let mut times_by_size = TimesBySize::new();
    read_placements(placements, &mut profile, &mut times_by_size)?;
    if let Some(scalability) = scalability {
        read_scalability(scalability, &mut profile, &mut times_by_size)?;
    }

    for (size, by_batch) in times_by_size {
        let points = by_batch.iter().map(|(batch, times)| (*batch, mean(times)));
        let curve = StepTimeCurve::new(points.collect());
        profile.by_size.insert(size, Arc::new(curve));
    }
    for (size, points) in interpolated_curves {
        let curve = StepTimeCurve::new(points);
        profile.by_size.insert(size, Arc::new(curve));
    }
    Ok(profile)
}

/// Reads step times by placement, which has a digit per node: `24` is two GPUs on one node and four on another.
fn read_placements(
    mut table: TableReader,
    profile: &mut ThroughputProfile,
    times_by_size: &mut TimesBySize,
) -> Result<(), InputError> {
    let placement_column = table.column("placement")?;
    let columns = StepTimeColumns::from_table(&table)?;
    let mut curves: BTreeMap<Vec<u8>, CurvePoints> = BTreeMap::new();
    while let Some(row) = table.next_row()? {
        let (samples, time) = columns.read(&row)?;
        let text = row.text(&placement_column)?;
        if text.is_empty() || !text.bytes().all(|byte| matches!(byte, b'1'..=b'9')) {
            let message = format!("`{text}` is not a placement");
            let hint = "GPUs per node, each as a digit from 1 to 9";
            return Err(row.error(&placement_column, message, hint));
        }
        let digits: Vec<u8> = text.bytes().map(|byte| byte - b'0').collect();
        let gpus: u32 = digits.iter().map(|&digit| u32::from(digit)).sum();
        let nodes = digits.len() as u32;

        profile.min_local_batch = profile.min_local_batch.min(samples);
        profile.max_local_batch = profile.max_local_batch.max(samples);
        profile.measured.push((nodes, gpus, samples, time));
        let by_batch = times_by_size.entry((nodes, gpus)).or_default();
        by_batch.entry(samples).or_default().push(time);
        curves
            .entry(smallest_rotation(&digits))
            .or_default()
            .push((samples, time));
    }
    if curves.is_empty() {
        return Err(InputLocation::file(table.file()).error("no placement", REFETCH_HINT));
    }
    profile.placements = curves
        .into_iter()
        .map(|(key, points)| (key, Arc::new(StepTimeCurve::new(points))))
        .collect();
    Ok(())
}

/// Reads step times of larger jobs, which were measured only by node count and GPU count.
fn read_scalability(
    mut table: TableReader,
    profile: &mut ThroughputProfile,
    times_by_size: &mut TimesBySize,
) -> Result<(), InputError> {
    let nodes_column = table.column("num_nodes")?;
    let gpus_column = table.column("num_replicas")?;
    let columns = StepTimeColumns::from_table(&table)?;
    while let Some(row) = table.next_row()? {
        let (samples, time) = columns.read(&row)?;
        let nodes = row.count(&nodes_column, MAX_GPUS)?;
        let gpus = row.count(&gpus_column, MAX_GPUS)?;
        let configuration = (nodes, gpus, samples);
        profile.max_batch_by_size.push(configuration);
        // The last entry of `measured` wins, so a duplicate would override a measurement by placement.
        let is_duplicate = profile
            .measured
            .iter()
            .any(|&(nodes, gpus, samples, _)| (nodes, gpus, samples) == configuration);
        if !is_duplicate {
            profile.measured.push((nodes, gpus, samples, time));
        }
        let by_batch = times_by_size.entry((nodes, gpus)).or_default();
        by_batch.entry(samples).or_default().push(time);
    }
    Ok(())
}

/// The columns common to all step time tables.
struct StepTimeColumns {
    /// The local batch size: samples per GPU and step.
    samples: TableColumn,
    step: TableColumn,
    synchronise: TableColumn,
}

impl StepTimeColumns {
    fn from_table(table: &TableReader) -> Result<Self, InputError> {
        Ok(Self {
            samples: table.column("local_bsz")?,
            step: table.column("step_time")?,
            synchronise: table.column("sync_time")?,
        })
    }

    fn read(&self, row: &TableRow<'_>) -> Result<(u32, MeasuredStepTime), InputError> {
        let samples = row.count(&self.samples, MAX_BATCH)?;
        let time = MeasuredStepTime {
            step_s: row.number(&self.step)?,
            synchronise_s: row.number(&self.synchronise)?,
        };
        if time.synchronise_s < 0.0 || time.step_s <= time.synchronise_s {
            let message = format!("a step of {} s", time.step_s);
            let hint = "a step takes longer than its synchronisation, which takes at least 0 s";
            return Err(row.error(&self.step, message, hint));
        }
        Ok((samples, time))
    }
}

fn read_interpolated(source: InputSource) -> Result<InterpolatedCurves, InputError> {
    let mut table = TableReader::open(source, TableDialect::CSV)?;
    let gpu_type = table.column("gpu_type")?;
    let app = table.column("app")?;
    let nodes = table.column("num_nodes")?;
    let gpus = table.column("num_gpus")?;
    let columns = StepTimeColumns::from_table(&table)?;
    let mut curves = InterpolatedCurves::new();
    while let Some(row) = table.next_row()? {
        let key = (row.text(&gpu_type)?.to_owned(), row.text(&app)?.to_owned());
        let size = (row.count(&nodes, MAX_GPUS)?, row.count(&gpus, MAX_GPUS)?);
        let by_size = curves.entry(key).or_default();
        by_size.entry(size).or_default().push(columns.read(&row)?);
    }
    Ok(curves)
}

fn mean(times: &[MeasuredStepTime]) -> MeasuredStepTime {
    let count = times.len().max(1) as f64;
    MeasuredStepTime {
        step_s: times.iter().map(|time| time.step_s).sum::<f64>() / count,
        synchronise_s: times.iter().map(|time| time.synchronise_s).sum::<f64>() / count,
    }
}
