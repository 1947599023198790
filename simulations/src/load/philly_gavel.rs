//! Philly as Gavel (OSDI 2020) wrote it, one virtual cluster per file: tab-separated, without a header:
//! `job_type, command, num_steps_arg, needs_data_dir, total_steps, arrival_time, scale_factor`.
//!
//! A job's duration is its steps divided by its type's rate on a V100. The rates come from a second file: Gavel's own
//! `oracle_throughputs.json`, or the extract `gavel_v100_steps_per_s.csv` (`job_type,v100_steps_per_s`). Job types are
//! synthetic, while arrivals and sizes are real.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_config::closest_match;
use berth_world::workload_sim::{RecordedEnd, RecordedRun};
use serde::Deserialize;

use super::helios::MAX_GPUS;
use super::{ClusterLimits, LoadedTrace, RecordedJob, TimeOrigin, TraceBuilder};
use crate::input::{InputError, InputLocation, InputSource, TableDialect, TableReader, traces_dir};

/// Columns, in order.
const COLUMNS: [&str; 7] = [
    "job_type",
    "command",
    "num_steps_arg",
    "needs_data_dir",
    "total_steps",
    "arrival_time",
    "scale_factor",
];
const RATE_FILES: [&str; 2] = ["gavel_v100_steps_per_s.csv", "oracle_throughputs.json"];
/// Size limit of a rate file.
const MAX_BYTES: u64 = 64 << 20;
/// The longest plausible run.
const MAX_RUN_S: f64 = 1e10;

/// Loads one virtual cluster. Without `rate_file`, looks for one next to the trace, in its parent directories, and in
/// `philly-2017` under `BERTH_TRACES`.
pub fn load(
    source: InputSource,
    rate_file: Option<&Path>,
    limits: &ClusterLimits,
) -> Result<LoadedTrace, InputError> {
    let path = find_rates(&source, rate_file)?;
    let rates = read_rates(InputSource::open(&path)?)?;
    read(source, &rates, limits)
}

/// Loads one virtual cluster with these rates, in steps per second by job type.
pub fn read(
    source: InputSource,
    rates: &HashMap<String, f64>,
    limits: &ClusterLimits,
) -> Result<LoadedTrace, InputError> {
    let name = source.stem();
    let mut table = TableReader::without_header(source, TableDialect::TSV, &COLUMNS);
    let kind = table.column("job_type")?;
    let steps = table.column("total_steps")?;
    let arrival = table.column("arrival_time")?;
    let gpus = table.column("scale_factor")?;

    let mut builder = TraceBuilder::new(limits).with_error_columns("", "scale_factor");
    while let Some(row) = table.next_row()? {
        let location = row.location();
        let family = row.text(&kind)?;
        let Some(rate) = rates.get(family) else {
            let mut hint = "add it to the file with the rates".to_owned();
            if let Some(nearest) = closest_match(family, rates.keys().map(String::as_str)) {
                hint += &format!("; the nearest is `{nearest}`");
            }
            return Err(row.error(&kind, format!("no rate is known for `{family}`"), &hint));
        };
        let seconds = row.number(&steps)? / rate;
        if !(0.0..=MAX_RUN_S).contains(&seconds) {
            let message = format!("`{}` steps take {seconds:.0} s", row.text(&steps)?);
            return Err(row.error(&steps, message, "a number of steps, 0 or more"));
        }
        let job = RecordedJob {
            // The file has no job ids, and is named after its virtual cluster.
            key: format!("{name}-{}", location.line),
            submit_ms: row.seconds_as_ms(&arrival)?,
            user: "unknown".into(),
            queue: name.clone(),
            workers: limits.split_gpus(row.count(&gpus, MAX_GPUS)?),
            accounting: None,
            is_virtual_cluster: true,
            family: family.to_owned(),
            times: Default::default(),
            truth: RecordedRun {
                run_ms: (seconds * 1000.0).round() as u64,
                end: RecordedEnd::Completed,
            },
        };
        builder.push_recorded(location, job)?;
    }
    Ok(builder.finish(&name, TimeOrigin::FirstSubmission, None))
}

fn find_rates(source: &InputSource, explicit: Option<&Path>) -> Result<PathBuf, InputError> {
    if let Some(path) = explicit {
        return Ok(path.to_owned());
    }
    let ancestors = source.path().ancestors().skip(1).map(Path::to_owned);
    let traces = traces_dir().map(|traces| traces.join("philly-2017"));
    let mut paths = ancestors
        .chain(traces)
        .flat_map(|folder| RATE_FILES.map(|name| folder.join(name)));
    paths.find(|path| path.is_file()).ok_or_else(|| {
        let [table, published] = RATE_FILES;
        let message = format!("the speed of each job type was not found: {table}, or {published}");
        let hint = "name it with --profiles, or set BERTH_TRACES to the folder of traces";
        InputLocation::file(source.name()).error(message, hint)
    })
}

fn read_rates(mut source: InputSource) -> Result<HashMap<String, f64>, InputError> {
    if source.begins_with(b'{')? {
        return read_throughputs(source);
    }
    let mut table = TableReader::open(source, TableDialect::CSV)?;
    let kind = table.column("job_type")?;
    let rate = table.column("v100_steps_per_s")?;
    let mut rates = HashMap::new();
    while let Some(row) = table.next_row()? {
        let per_s = row.number(&rate)?;
        if per_s <= 0.0 {
            let message = format!("`{per_s}` steps per second");
            return Err(row.error(&rate, message, "a number above 0"));
        }
        rates.insert(row.text(&kind)?.to_owned(), per_s);
    }
    Ok(rates)
}

/// Extracts each job type's rate alone on a V100 from Gavel's JSON. Types that do not run there are omitted.
fn read_throughputs(source: InputSource) -> Result<HashMap<String, f64>, InputError> {
    let file = Arc::clone(source.name());
    let text = source.read_text(MAX_BYTES)?;
    let mut models: HashMap<String, HashMap<String, JobTypeRates>> = serde_json::from_str(&text)
        .map_err(|error| {
            let location = InputLocation::line(&file, error.line() as u64);
            location.error(error.to_string(), "as in Gavel's oracle_throughputs.json")
        })?;
    let types = models.remove("v100").unwrap_or_default();
    let runnable = types.into_iter().filter(|(_, rate)| rate.alone > 0.0);
    let rates: HashMap<String, f64> = runnable.map(|(kind, rate)| (kind, rate.alone)).collect();
    // Gavel's simulation_throughputs.json parses too, but has different rates. Its keys look like `('A3C', 1)`.
    let is_other_table = rates.keys().any(|kind| kind.starts_with('('));
    if rates.is_empty() || is_other_table {
        let message = "no rates by type of job alone";
        let hint =
            "these traces were made with oracle_throughputs.json; other tables have other rates";
        return Err(InputLocation::file(&file).key("v100").error(message, hint));
    }
    Ok(rates)
}

#[derive(Deserialize)]
struct JobTypeRates {
    /// Steps per second without a neighbour; 0 if the type does not run.
    #[serde(default, rename = "null")]
    alone: f64,
}
