//! Slurm's JSON has every key in every answer, and readers count on that. Those for what Berth has not get an empty value.

use serde_json::{Value, json};

/// Each line has a kind of record, a kind of value, and keys. A number that is not measured is `null`.
const BLANKS: &str = include_str!("fields/blank.txt");

/// A record of this kind, with the keys that it lacks.
pub(super) fn filled(kind: &str, mut record: Value) -> Value {
    for line in BLANKS.lines() {
        let mut words = line.split(' ');
        if words.next() != Some(kind) {
            continue;
        }
        let blank = match words.next() {
            Some("text") => json!(""),
            Some("zero") => json!(0),
            Some("false") => json!(false),
            Some("list") => json!([]),
            Some("table") => json!({}),
            Some("unset") => json!({"set": false, "infinite": false, "number": 0}),
            _ => Value::Null,
        };
        for path in words {
            let place = path
                .split('.')
                .fold(&mut record, |table, key| &mut table[key]);
            if place.is_null() {
                *place = blank.clone();
            }
        }
    }
    record
}
