//! Loads individual LLM requests with their token counts, from JSON lines (Mooncake) or a table (Azure, BurstGPT).

use std::path::Path;
use std::sync::Arc;

use berth_serving::LlmRequest;
use serde_json::Value;

use super::date::unix_seconds;
use crate::input::{
    InputError, InputLocation, InputSource, SNIFF_BYTES, TableColumn, TableDialect, TableReader,
    TableRow,
};

const MAX_BYTES: u64 = 512 << 20;
const MAX_TOKENS: u32 = 10_000_000;
const MAX_DAYS: f64 = 400.0;
// Accepted names of columns, in lower case and without separators. An error suggests the first.
const TIME_NAMES: [&str; 3] = ["time", "timestamp", "arrival"];
const INPUT_NAMES: [&str; 5] = [
    "inputtokens",
    "contexttokens",
    "prompttokens",
    "requesttokens",
    "inputlength",
];
const OUTPUT_NAMES: [&str; 5] = [
    "outputtokens",
    "generatedtokens",
    "completiontokens",
    "responsetokens",
    "outputlength",
];

/// A request with its time in the file's unit.
type TimedRequest = (f64, LlmRequest);

/// Loads the requests sorted by arrival, with the first at time 0. Fails if there are none.
pub fn load(path: &Path) -> Result<Vec<LlmRequest>, InputError> {
    read(InputSource::open(path)?)
}

fn read(mut source: InputSource) -> Result<Vec<LlmRequest>, InputError> {
    let file = Arc::clone(source.name());
    let location = InputLocation::file(&file);
    if source.begins_with(b'[')? {
        let hint = "give one object on each line: jq -c '.[]'";
        return Err(location.error("it is a JSON array", hint));
    }
    // Relative times are milliseconds in JSON, and seconds in a table.
    let (mut rows, default_per_second) = if source.begins_with(b'{')? {
        (parse_json_lines(&source.read_text(MAX_BYTES)?, &file)?, 1e3)
    } else {
        (parse_table(source)?, 1.0)
    };
    rows.sort_by(|(a, _), (b, _)| a.total_cmp(b));
    let (Some(&(first, _)), Some(&(last, _))) = (rows.first(), rows.last()) else {
        return Err(location.error("it has no requests", "give a row for each"));
    };

    let per_second = unix_units_per_second(first).unwrap_or(default_per_second);
    let elapsed_s = |time: f64| time / per_second - first / per_second;
    if elapsed_s(last) > MAX_DAYS * 86_400.0 {
        let hint = "times are dates or seconds in a table, and milliseconds in JSON";
        return Err(location.error(format!("its times span over {MAX_DAYS} days"), hint));
    }
    let requests = rows.into_iter().map(|(time, request)| LlmRequest {
        arrival: (elapsed_s(time) * 1e6).round() as u64,
        ..request
    });
    Ok(requests.collect())
}

/// Infers the unit of a Unix time from its magnitude. Returns `None` if `time` does not look like one.
fn unix_units_per_second(time: f64) -> Option<f64> {
    // In seconds, these are the years 2001 to 2286.
    let is_plausible = |per_second: &f64| (1e9..1e10).contains(&(time / per_second));
    [1.0, 1e3, 1e6, 1e9].into_iter().find(is_plausible)
}

fn parse_json_lines(text: &str, file: &Arc<str>) -> Result<Vec<TimedRequest>, InputError> {
    (1..)
        .zip(text.lines())
        .filter(|(_, line)| !line.trim().is_empty())
        .map(|(number, line)| parse_json_line(line, file, number))
        .collect()
}

fn parse_json_line(line: &str, file: &Arc<str>, number: u64) -> Result<TimedRequest, InputError> {
    let location = || InputLocation::line(file, number);
    let row: Value = serde_json::from_str(line).map_err(|error| {
        location().error(error.to_string(), "give one JSON object on each line")
    })?;
    let invalid = |key: &str, hint: &str| location().key(key).error("missing, or not valid", hint);
    let valid_counts = 0.0..=f64::from(MAX_TOKENS);
    let tokens = |key: &str| match row[key].as_f64() {
        Some(count) if count.fract() == 0.0 && valid_counts.contains(&count) => Ok(count as u32),
        _ => Err(invalid(key, "a number of tokens")),
    };
    let blocks = match &row["hash_ids"] {
        Value::Null => Some(Vec::new()),
        Value::Array(ids) => ids.iter().map(Value::as_u64).collect(),
        _ => None,
    };
    let request = LlmRequest {
        arrival: 0,
        input_tokens: tokens("input_length")?,
        output_tokens: tokens("output_length")?,
        blocks: blocks.ok_or_else(|| invalid("hash_ids", "a list of whole numbers"))?,
    };
    let time = row["timestamp"]
        .as_f64()
        .ok_or_else(|| invalid("timestamp", "milliseconds"))?;
    Ok((time, request))
}

fn find_column(table: &TableReader, accepted: &[&str]) -> Result<TableColumn, InputError> {
    let found = table.columns().iter().find(|name| {
        let normalised = name.to_lowercase().replace([' ', '_', '-'], "");
        accepted.contains(&normalised.as_str())
    });
    table.column(found.map_or(accepted[0], String::as_str))
}

fn parse_table(mut source: InputSource) -> Result<Vec<TimedRequest>, InputError> {
    let head = source.peek(SNIFF_BYTES)?;
    let delimiter = head.into_iter().find(|byte| b",;\t".contains(byte));
    let dialect = TableDialect {
        delimiter: delimiter.unwrap_or(b','),
        quotes: true,
    };
    let mut table = TableReader::open(source, dialect)?;
    let time = find_column(&table, &TIME_NAMES)?;
    let input = find_column(&table, &INPUT_NAMES)?;
    let output = find_column(&table, &OUTPUT_NAMES)?;
    let mut rows = Vec::new();
    while let Some(row) = table.next_row()? {
        let request = LlmRequest {
            input_tokens: row.count(&input, MAX_TOKENS)?,
            output_tokens: row.count(&output, MAX_TOKENS)?,
            ..LlmRequest::default()
        };
        rows.push((parse_seconds(&row, &time)?, request));
    }
    Ok(rows)
}

fn parse_seconds(row: &TableRow<'_>, column: &TableColumn) -> Result<f64, InputError> {
    let text = row.text(column)?;
    let Some(whole) = unix_seconds(text) else {
        return row.number(column);
    };
    Ok(whole as f64 + fraction_of_second(text).unwrap_or(0.0))
}

fn fraction_of_second(timestamp: &str) -> Option<f64> {
    // Skip the date, which may contain points too.
    let (_, after_hour) = timestamp.split_once(':')?;
    let (_, after_point) = after_hour.split_once('.')?;
    let digits = after_point.split(|c: char| !c.is_ascii_digit()).next()?;
    format!("0.{digits}").parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each request's arrival in milliseconds, input tokens and output tokens.
    fn requests(text: &str) -> Result<Vec<(u64, u32, u32)>, String> {
        let source = InputSource::from_bytes("trace", text).unwrap();
        let requests = read(source).map_err(|error| error.to_string())?;
        let summarise = |r: &LlmRequest| (r.arrival / 1_000, r.input_tokens, r.output_tokens);
        Ok(requests.iter().map(summarise).collect())
    }

    #[test]
    fn tables_and_json_lines_give_the_same_requests() {
        for text in [
            "time,input_tokens,output_tokens\n1700000000000,10,2\n1700000000500,30,4\n",
            "{\"timestamp\": 1700000000, \"input_length\": 10.0, \"output_length\": 2}\n{\"timestamp\": 1700000000.5, \"input_length\": 30, \"output_length\": 4}",
            "TIMESTAMP,ContextTokens,GeneratedTokens\n2023-11-16 18:17:04.2500000,30,4\n2023-11-16 18:17:03.7500000,10,2\n",
            "\u{feff}Timestamp;Model;Request tokens;Response tokens\r\n5;a;10;2\r\n5.5;a;30;4\r\n",
            "{\"timestamp\": 7, \"input_length\": 10, \"output_length\": 2}\n\n{\"timestamp\": 507, \"input_length\": 30, \"output_length\": 4, \"hash_ids\": [1]}",
        ] {
            assert_eq!(requests(text), Ok(vec![(0, 10, 2), (500, 30, 4)]), "{text}");
        }
    }

    #[test]
    fn missing_key_or_column_is_named() {
        let error = requests(r#"{"timestamp": 7, "input_length": 1}"#).unwrap_err();
        assert!(error.contains("output_length"), "{error}");
        let error = requests("time,size\n1,2\n").unwrap_err();
        assert!(error.contains("inputtokens"), "{error}");
    }
}
