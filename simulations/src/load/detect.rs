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

/// Detects the format without consuming the trace. A tar archive is narrowed to the trace inside it. If no format
/// matches, the error lists them all.
pub fn detect_format(source: &mut InputSource) -> Result<TraceFormat, InputError> {
    source.enter_archive(&[philly_log::ARCHIVE_FILE, pai::ARCHIVE_FILE])?;
    let head = source.peek(SNIFF_BYTES)?;
    if head.trim_ascii().is_empty() {
        let location = InputLocation::file(source.name());
        return Err(location.error("the file is empty", "is this the right file?"));
    }
    format_from_head(&head).ok_or_else(|| {
        let formats = TraceFormat::value_variants();
        let names: Vec<String> = formats.iter().map(TraceFormat::name).collect();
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
    // Philly's published log is the only format that is a JSON array.
    if text.starts_with('[') {
        return text.contains("\"attempts\"").then_some(TraceFormat::Philly);
    }

    let first_line = text.split(['\r', '\n']).next()?;
    let cells: Vec<&str> = first_line
        .split([',', '|', ';', '\t'])
        .map(|cell| cell.trim().trim_matches('"'))
        .collect();
    let has_column = |name: &&str| cells.iter().any(|cell| cell.eq_ignore_ascii_case(name));
    for (format, columns) in SIGNATURE_COLUMNS {
        if columns.iter().all(has_column) {
            return Some(format);
        }
    }

    if is_swf_line(first_line) {
        return Some(TraceFormat::Swf);
    }
    if is_gavel_line(first_line) {
        return Some(TraceFormat::PhillyGavel);
    }
    if sacct::looks_like_sacct(text) {
        return Some(TraceFormat::Sacct);
    }
    // In PAI's headerless table, these fields are the instance count and the start time.
    let is_number_at = |index: usize| cells.get(index).copied().is_some_and(is_number);
    (pai::is_headerless(head) && is_number_at(2) && is_number_at(4)).then_some(TraceFormat::Pai)
}

fn is_swf_line(line: &str) -> bool {
    let is_comment = line.starts_with(';');
    let fields = line.split_ascii_whitespace();
    is_comment || fields.take_while(|field| is_number(field)).count() >= SWF_FIELDS
}

fn is_gavel_line(line: &str) -> bool {
    let fields: Vec<&str> = line.split('\t').collect();
    // The last three fields are the steps, the arrival time and the GPU count.
    fields.len() == GAVEL_FIELDS && fields.into_iter().rev().take(3).all(is_number)
}

fn is_number(field: &str) -> bool {
    field.parse::<f64>().is_ok()
}
