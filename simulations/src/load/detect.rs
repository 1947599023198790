//! Which format a file has, by its beginning.

use clap::ValueEnum;

use super::{Format, pai, philly_log, sacct};
use crate::input::{HEAD, InputError, Place, Source};

/// Columns that only one format has, in its line of names. Berth's loaders tell the shapes of a format apart themselves.
const COLUMNS: [(Format, &[&str]); 10] = [
    (Format::Sia, &["application", "num_replicas"]),
    (Format::Philly, &["timestamp", "num_gpus", "cluster"]),
    (Format::Philly, &["vc", "submitted_time", "num_gpus"]),
    (Format::Helios, &["vc", "submit_time", "gpu_num"]),
    // Reduced lists of PAI look alike, and are read alike.
    (Format::Helios, &["arrival_s", "service_sec", "gpu_count"]),
    (Format::Pai, &["task_name", "inst_num", "plan_gpu"]),
    (Format::Openb, &["cpu_milli", "num_gpu", "gpu_milli"]),
    (Format::Dlrm, &["instance_sn", "app_name", "gpu_request"]),
    (Format::Genai, &["gmt_create", "exec_time_seconds"]),
    (Format::BerthCsv, &["submit_s", "gpus", "run_s", "end"]),
];
/// First bytes of any backup.
const BACKUP: &[u8] = b"brthbkp";
/// Fields of a line in Gavel's lists, between tabs.
const GAVEL_FIELDS: usize = 7;
/// Fields of a line in the Standard Workload Format, between spaces.
const SWF_FIELDS: usize = 18;

/// The format of a workload, by its beginning, which stays to be read.
///
/// # Errors
/// If it cannot be read or is like none; the hint lists all formats.
pub fn guess(source: &mut Source) -> Result<Format, InputError> {
    source.enter_archive(&[philly_log::FILE, pai::FILE])?;
    let head = source.head(HEAD)?;
    if head.trim_ascii().is_empty() {
        let place = Place::file(source.name());
        return Err(place.error("the file is empty", "is this the right file?"));
    }
    of(&head).ok_or_else(|| {
        let known = Format::value_variants().iter().map(Format::name);
        let known: Vec<String> = known.collect();
        let hint = format!("name it with --format: {}", known.join(", "));
        Place::file(source.name()).error("the format is not recognised", hint)
    })
}

fn of(head: &[u8]) -> Option<Format> {
    if head.starts_with(BACKUP) {
        return Some(Format::Berth);
    }
    let text = String::from_utf8_lossy(head);
    let text = text.trim_start_matches('\u{feff}').trim_start();
    if text.starts_with('[') {
        return text.contains("\"attempts\"").then_some(Format::Philly);
    }
    let first = text.lines().next()?;
    let names = first
        .split([',', '|'])
        .map(|name| name.trim().trim_matches('"'));
    let names: Vec<&str> = names.collect();
    let named = |(_, columns): &&(Format, &[&str])| columns.iter().all(|c| names.contains(c));
    if let Some((format, _)) = COLUMNS.iter().find(named) {
        return Some(*format);
    }
    let is_number = |field: &str| field.parse::<f64>().is_ok();
    let is_swf = first.starts_with(';')
        || (first.split_ascii_whitespace().count() >= SWF_FIELDS
            && (first.split_ascii_whitespace().take(SWF_FIELDS)).all(is_number));
    if is_swf {
        return Some(Format::Swf);
    }
    let fields: Vec<&str> = first.split('\t').collect();
    if fields.len() == GAVEL_FIELDS && fields[4..].iter().all(|field| is_number(field)) {
        return Some(Format::PhillyGavel);
    }
    if sacct::is_like(text) {
        return Some(Format::Sacct);
    }
    // Number of instances and start, between names and status.
    let is_number_at = |at: usize| names.get(at).copied().is_some_and(is_number);
    (pai::is_nameless(head) && is_number_at(2) && is_number_at(4)).then_some(Format::Pai)
}
