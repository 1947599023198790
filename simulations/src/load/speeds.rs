//! `--speeds`: how fast job families are on GPU models.
//!
//! ```text
//! family,gpu_model,speed
//! resnet,v100,812
//! resnet,k80,140
//! ```
//!
//! A speed may have any unit, which must be the same within a family. Gavel's `simulation_throughputs.json` and the folder of Zeus'
//! `summary_power_MODEL.csv` files are read as well.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use berth_scaling::random::Random;
use berth_types::JobSpec;
use berth_world::workload_sim::{Setting, Speeds, family};

use super::interference;
use crate::input::{Dialect, InputError, Place, Source, Table};

/// Families that are drawn for a trace without job names.
const DRAWN_FAMILIES: f64 = 200.0;
/// How much jobs of one family differ, as the standard deviation of the logarithm.
const JOB_SD: f64 = 0.05;
/// Before the model in the names of Zeus' files.
const ZEUS: &str = "summary_power_";

/// Speeds by family, then by GPU model in lower case.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SpeedTable {
    /// Its file.
    pub name: Arc<str>,
    /// The speeds, all above 0.
    pub families: BTreeMap<String, BTreeMap<String, f64>>,
}

impl SpeedTable {
    /// Reads any of the three forms.
    ///
    /// # Errors
    /// With file, line and column, for anything that is not as described above.
    pub fn read(path: &Path) -> Result<Self, InputError> {
        let name: Arc<str> = path.display().to_string().into();
        let families = if path.is_dir() {
            zeus(path, &name)?
        } else {
            let mut source = Source::open(path)?;
            match source.begins_with(b'{')? {
                true => interference::alone(source)?,
                false => csv(source)?,
            }
        };
        Ok(Self { name, families })
    }

    /// Gives each family of the trace its own row, or else one that its name picks. A recorded duration is taken to be that at the
    /// mean of the family's speeds on the cluster's models. Returns a note if families had to be drawn.
    ///
    /// # Errors
    /// If no family has a speed on every model of the cluster.
    pub fn apply(&self, setting: &mut Setting) -> Result<Option<String>, InputError> {
        let gpus = setting.cluster.all_nodes().flat_map(|node| &node.gpus);
        let models = BTreeSet::from_iter(gpus.map(|gpu| gpu.model.as_str()));
        let rows = Vec::from_iter(
            self.families
                .iter()
                .filter_map(|(name, speeds)| Some((name, on(&models, speeds)?))),
        );
        if rows.is_empty() {
            let known = BTreeSet::from_iter(
                self.families
                    .values()
                    .flat_map(BTreeMap::keys)
                    .map(String::as_str),
            );
            let what = format!(
                "no family has a speed on each of the cluster's GPU models ({})",
                Vec::from_iter(models).join(", ")
            );
            let hint = match known.is_empty() {
                true => "the table has no rows".to_owned(),
                false => format!(
                    "a model's name must contain the table's, which has: {}",
                    Vec::from_iter(known).join(", ")
                ),
            };
            return Err(Place::file(&self.name).error(what, hint));
        }
        let jobs = &mut Arc::make_mut(&mut setting.trace).jobs;
        let is_listed = |spec: &JobSpec| {
            rows.binary_search_by(|(name, _)| name.as_str().cmp(family(spec)))
                .ok()
        };
        let is_nameless = jobs.iter().all(|job| {
            job.spec.name == job.key.replace('/', "_") && !job.spec.labels.contains_key("family")
        });
        let mut random = Random::new(setting.seed, 11);
        let mut by_family = BTreeMap::new();
        for job in jobs {
            if is_nameless {
                // Few families are common.
                let drawn = format!(
                    "family-{}",
                    (random.share().powi(2) * DRAWN_FAMILIES) as u32
                );
                Arc::make_mut(&mut job.spec)
                    .labels
                    .insert("family".to_owned(), drawn);
            }
            if !by_family.contains_key(family(&job.spec)) {
                let row = is_listed(&job.spec).unwrap_or_else(|| {
                    Random::new(setting.seed, seed_of(&job.spec)).index(rows.len())
                });
                by_family.insert(family(&job.spec).to_owned(), rows[row].1.clone());
            }
        }
        setting.speeds = Speeds {
            by_family,
            job_sd: JOB_SD,
        };
        Ok(is_nameless.then(|| format!("the trace has no job names, so each job gets one of {DRAWN_FAMILIES} families at random")))
    }
}

/// Equal for jobs that the learned policy takes for one family.
fn seed_of(spec: &JobSpec) -> u64 {
    let name = match spec.labels.get("family") {
        Some(label) => label.clone(),
        None => format!(
            "{}/{}",
            spec.user,
            berth_policy::history::family(&spec.name)
        ),
    };
    name.bytes().fold(0, |seed: u64, byte| {
        seed.wrapping_mul(257) ^ u64::from(byte)
    })
}

/// A family's speeds on these models, with a mean of 1.
fn on(models: &BTreeSet<&str>, speeds: &BTreeMap<String, f64>) -> Option<BTreeMap<String, f64>> {
    let speed = |model: &&str| {
        let lower = model.to_lowercase();
        // An A100 is no A10.
        let is_named = |name: &str| {
            lower
                .match_indices(name)
                .any(|(at, _)| !lower[at + name.len()..].starts_with(|c: char| c.is_ascii_digit()))
        };
        let (_, speed) = speeds
            .iter()
            .filter(|(name, _)| is_named(name))
            .max_by_key(|(name, _)| name.len())?;
        Some(((*model).to_owned(), *speed))
    };
    let mut row: BTreeMap<String, f64> = models.iter().map(speed).collect::<Option<_>>()?;
    let mean = row.values().sum::<f64>() / row.len() as f64;
    row.values_mut().for_each(|speed| *speed /= mean);
    Some(row)
}

fn csv(source: Source) -> Result<BTreeMap<String, BTreeMap<String, f64>>, InputError> {
    let mut table = Table::open(source, Dialect::CSV)?;
    let (family, model, speed) = (
        table.column("family")?,
        table.column("gpu_model")?,
        table.column("speed")?,
    );
    let mut families: BTreeMap<String, BTreeMap<String, f64>> = BTreeMap::new();
    while let Some(row) = table.next_row()? {
        let (name, value) = (row.text(&model)?.to_lowercase(), row.number(&speed)?);
        if name.is_empty() {
            return Err(row.error(&model, "empty".to_owned(), "a GPU model, such as v100"));
        }
        if value <= 0.0 {
            return Err(row.error(
                &speed,
                format!("{value} is not a speed"),
                "a number above 0, such as steps per second",
            ));
        }
        if families
            .entry(row.text(&family)?.to_owned())
            .or_default()
            .insert(name, value)
            .is_some()
        {
            return Err(row.error(
                &model,
                "this family has a speed on this model already".to_owned(),
                "remove one of the rows",
            ));
        }
    }
    Ok(families)
}

/// Epochs per second at each job's highest power limit.
fn zeus(
    folder: &Path,
    name: &Arc<str>,
) -> Result<BTreeMap<String, BTreeMap<String, f64>>, InputError> {
    let hint = "a speed table, or the folder of Zeus' summary_power_MODEL.csv files";
    let unreadable = |error: std::io::Error| Place::file(name).error(error.to_string(), hint);
    let mut best: BTreeMap<(String, String), (f64, f64)> = BTreeMap::new();
    for entry in std::fs::read_dir(folder).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        let file = path
            .file_name()
            .and_then(|file| file.to_str())
            .unwrap_or_default();
        let Some(model) = file
            .strip_prefix(ZEUS)
            .and_then(|rest| rest.strip_suffix(".csv"))
        else {
            continue;
        };
        let mut table = Table::open(Source::open(&path)?, Dialect::CSV)?;
        let parts =
            ["dataset", "network", "batch_size", "optimizer"].map(|part| table.column(part));
        let parts = parts.into_iter().collect::<Result<Vec<_>, _>>()?;
        let (limit, time) = (
            table.column("power_limit")?,
            table.column("time_per_epoch")?,
        );
        while let Some(row) = table.next_row()? {
            let family = parts
                .iter()
                .map(|part| row.text(part))
                .collect::<Result<Vec<_>, _>>()?
                .join("-");
            let (watts, seconds) = (row.number(&limit)?, row.number(&time)?);
            if seconds <= 0.0 {
                return Err(row.error(
                    &time,
                    format!("{seconds} is not a time"),
                    "seconds above 0",
                ));
            }
            let known = best.entry((family, model.to_lowercase())).or_default();
            if watts >= known.0 {
                *known = (watts, 1.0 / seconds);
            }
        }
    }
    if best.is_empty() {
        return Err(Place::file(name).error("the folder has no measurements", hint));
    }
    let mut families: BTreeMap<String, BTreeMap<String, f64>> = BTreeMap::new();
    for ((family, model), (_, speed)) in best {
        families.entry(family).or_default().insert(model, speed);
    }
    Ok(families)
}
