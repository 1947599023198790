//! Detects a trace's format from the start of the file.

use clap::ValueEnum;

use super::{TraceFormat, pai, philly_log, sacct};
use crate::input::{InputError, InputLocation, InputSource, SNIFF_BYTES};

/// Header columns that identify a format. Each loader distinguishes its format's variants itself.
const SIGNATURE_COLUMNS: [(TraceFormat, &[&str]); 10] = [
    (TraceFormat::Sia, &["application", "num_replicas"]),
    (TraceFormat::Philly, &["timestamp", "num_gpus", "cluster"]),
    (TraceFormat::Philly, &["vc", "submitted_time", "num_gpus"]),
    (TraceFormat::Helios, &["vc", "submit_time", "gpu_num"]),
    // Reduced PAI lists have the same columns, and use the same loader.
    (
        TraceFormat::Helios,
        &["arrival_s", "service_sec", "gpu_count"],
    ),
    (TraceFormat::Pai, &["task_name", "inst_num", "plan_gpu"]),
    (TraceFormat::Openb, &["cpu_milli", "num_gpu", "gpu_milli"]),
    (
        TraceFormat::Dlrm,
        &["instance_sn", "app_name", "gpu_request"],
    ),
    (TraceFormat::Genai, &["gmt_create", "exec_time_seconds"]),
    (TraceFormat::BerthCsv, &["submit_s", "gpus", "run_s", "end"]),
];
const BACKUP_MAGIC: &[u8] = b"brthbkp";
/// Number of tab-separated fields in Gavel's lists.
const GAVEL_FIELDS: usize = 7;
/// Number of space-separated fields in the Standard Workload Format.
const SWF_FIELDS: usize = 18;

/// Detects the format without consuming the input. If none matches, the error lists all formats.
pub fn detect_format(source: &mut InputSource) -> Result<TraceFormat, InputError> {
    source.enter_archive(&[philly_log::ARCHIVE_FILE, pai::ARCHIVE_FILE])?;
    let head = source.peek(SNIFF_BYTES)?;
    if head.trim_ascii().is_empty() {
        let location = InputLocation::file(source.name());
        return Err(location.error("the file is empty", "is this the right file?"));
    }
    format_from_head(&head).ok_or_else(|| {
        let names = TraceFormat::value_variants().iter().map(TraceFormat::name);
        let names: Vec<String> = names.collect();
        let hint = format!(
            "name it with --format: {}; a table must begin with its column names",
            names.join(", ")
        );
        InputLocation::file(source.name()).error("the format is not recognised", hint)
    })
}

fn format_from_head(head: &[u8]) -> Option<TraceFormat> {
    if head.starts_with(BACKUP_MAGIC) {
        return Some(TraceFormat::Berth);
    }
    let text = String::from_utf8_lossy(head);
    let text = text.trim_start_matches('\u{feff}').trim_start();
    if text.starts_with('[') {
        return text.contains("\"attempts\"").then_some(TraceFormat::Philly);
    }
    let first = text.split(['\r', '\n']).next()?;
    let names = first
        .split([',', '|', ';', '\t'])
        .map(|name| name.trim().trim_matches('"'));
    let names: Vec<&str> = names.collect();
    let has_columns = |(_, columns): &&(TraceFormat, &[&str])| {
        columns
            .iter()
            .all(|column| names.iter().any(|name| name.eq_ignore_ascii_case(column)))
    };
    if let Some((format, _)) = SIGNATURE_COLUMNS.iter().find(has_columns) {
        return Some(*format);
    }
    let is_number = |field: &str| field.parse::<f64>().is_ok();
    let is_swf = first.starts_with(';')
        || (first.split_ascii_whitespace().count() >= SWF_FIELDS
            && first
                .split_ascii_whitespace()
                .take(SWF_FIELDS)
                .all(is_number));
    if is_swf {
        return Some(TraceFormat::Swf);
    }
    let fields: Vec<&str> = first.split('\t').collect();
    if fields.len() == GAVEL_FIELDS && fields[4..].iter().all(|field| is_number(field)) {
        return Some(TraceFormat::PhillyGavel);
    }
    if sacct::looks_like_sacct(text) {
        return Some(TraceFormat::Sacct);
    }
    // In PAI's headerless table, these fields are the instance count and the start time.
    let is_number_at = |index: usize| names.get(index).copied().is_some_and(is_number);
    (pai::is_headerless(head) && is_number_at(2) && is_number_at(4)).then_some(TraceFormat::Pai)
}
