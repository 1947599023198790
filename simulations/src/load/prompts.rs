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
/// Accepted names of the arrival, input token and output token columns, in lower case and without separators.
const COLUMNS: [&[&str]; 3] = [
    &["timestamp", "time", "arrival"],
    &[
        "contexttokens",
        "inputtokens",
        "prompttokens",
        "requesttokens",
        "inputlength",
    ],
    &[
        "generatedtokens",
        "outputtokens",
        "completiontokens",
        "responsetokens",
        "outputlength",
    ],
];

/// Loads the requests sorted by arrival, with the first at time 0. Fails if there are none.
pub fn load(path: &Path) -> Result<Vec<LlmRequest>, InputError> {
    read(InputSource::open(path)?)
}

fn read(mut source: InputSource) -> Result<Vec<LlmRequest>, InputError> {
    let file = Arc::clone(source.name());
    if source.begins_with(b'[')? {
        return Err(InputLocation::file(&file).error(
            "it is a JSON array",
            "give one object on each line: jq -c '.[]'",
        ));
    }
    let (mut rows, default_unit) = if source.begins_with(b'{')? {
        (parse_json_lines(&source.read_text(MAX_BYTES)?, &file)?, 1e3)
    } else {
        (parse_table(source)?, 1.0)
    };
    rows.sort_by(|a, b| a.0.total_cmp(&b.0));
    // The magnitude of a Unix time reveals its unit.
    let is_unit = |unit: &f64| {
        rows.first()
            .is_some_and(|(first, _)| (1e9..1e10).contains(&(first / unit)))
    };
    let per_second = [1.0, 1e3, 1e6, 1e9]
        .into_iter()
        .find(is_unit)
        .unwrap_or(default_unit);
    rows.iter_mut().for_each(|(time, _)| *time /= per_second);
    let (Some((first_s, _)), Some((last_s, _))) = (rows.first(), rows.last()) else {
        return Err(InputLocation::file(&file).error("it has no requests", "give a row for each"));
    };
    if last_s - first_s > MAX_DAYS * 86_400.0 {
        let hint = "times are dates or seconds in a table, and milliseconds in JSON";
        return Err(
            InputLocation::file(&file).error(format!("its times span over {MAX_DAYS} days"), hint)
        );
    }
    let first_s = *first_s;
    let requests = rows.into_iter().map(|(at_s, request)| LlmRequest {
        arrival: ((at_s - first_s) * 1e6).round() as u64,
        ..request
    });
    Ok(requests.collect())
}

fn parse_json_lines(text: &str, file: &Arc<str>) -> Result<Vec<(f64, LlmRequest)>, InputError> {
    let lines = (1..)
        .zip(text.lines())
        .filter(|(_, line)| !line.trim().is_empty());
    let rows = lines.map(|(number, line)| {
        let location = || InputLocation::line(file, number);
        let row: Value = serde_json::from_str(line).map_err(|error| {
            location().error(error.to_string(), "give one JSON object on each line")
        })?;
        let invalid =
            |key: &str, hint: &str| location().key(key).error("missing, or not valid", hint);
        let tokens = |key: &str| {
            let count = row[key].as_f64().filter(|count| {
                count.fract() == 0.0 && (0.0..=f64::from(MAX_TOKENS)).contains(count)
            });
            count
                .map(|count| count as u32)
                .ok_or_else(|| invalid(key, "a number of tokens"))
        };
        let blocks = match &row["hash_ids"] {
            Value::Null => Some(Vec::new()),
            ids => ids
                .as_array()
                .and_then(|ids| ids.iter().map(Value::as_u64).collect()),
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
    });
    rows.collect()
}

fn parse_table(mut source: InputSource) -> Result<Vec<(f64, LlmRequest)>, InputError> {
    let head = source.peek(SNIFF_BYTES)?;
    let dialect = TableDialect {
        delimiter: head
            .into_iter()
            .find(|byte| b",;\t".contains(byte))
            .unwrap_or(b','),
        quotes: true,
    };
    let mut table = TableReader::open(source, dialect)?;
    let [time, input, output] = COLUMNS.map(|names| {
        let normalise = |name: &str| name.to_lowercase().replace([' ', '_', '-'], "");
        let found = table
            .columns()
            .iter()
            .find(|name| names.contains(&&*normalise(name)));
        table.column(found.map_or(names[1], String::as_str))
    });
    let time = time?;
    let input = input?;
    let output = output?;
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
    let after_minutes = text
        .split_once(':')
        .and_then(|(_, rest)| rest.split_once('.'));
    let digits = after_minutes
        .map_or("", |(_, rest)| rest)
        .split(|c: char| !c.is_ascii_digit());
    let fraction = digits
        .take(1)
        .find_map(|digits| format!("0.{digits}").parse::<f64>().ok());
    Ok(whole as f64 + fraction.unwrap_or(0.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requests(text: &str) -> Result<Vec<(u64, u32, u32)>, String> {
        let requests = read(InputSource::from_bytes("trace", text).unwrap())
            .map_err(|error| error.to_string())?;
        Ok(requests
            .iter()
            .map(|request| {
                (
                    request.arrival / 1_000,
                    request.input_tokens,
                    request.output_tokens,
                )
            })
            .collect::<Vec<_>>())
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
        assert!(
            requests("{\"timestamp\": 7, \"input_length\": 1}")
                .unwrap_err()
                .contains("output_length")
        );
        assert!(
            requests("time,size\n1,2\n")
                .unwrap_err()
                .contains("inputtokens")
        );
    }
}
