//! How a job file is written, in whichever language: the line of each key, and the exact text of each value.
//!
//! Values that must be texts are taken as they stand in the file, so `LR: 0.10` sets `0.10` and not `0.1`.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use super::keys::{JOB, Key, Kind};

/// The only key of a table that stands for a date of TOML.
pub(super) const TOML_DATE: &str = "$__toml_private_datetime";

/// A value with its place in the file. What YAML names twice by an alias is here once.
#[derive(Debug)]
pub(super) struct Written {
    pub(super) line: u64,
    pub(super) what: What,
}

#[derive(Debug)]
pub(super) enum What {
    Text(String),
    /// A number, a flag, a date or nothing, and how it is spelled.
    Literal(Value, String),
    Table(BTreeMap<String, Entry>),
    List(Vec<Arc<Written>>),
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    /// Of the key.
    pub(super) line: u64,
    pub(super) value: Arc<Written>,
}

impl Written {
    /// The plain value, with a copy for each alias.
    pub(super) fn to_value(&self) -> Value {
        match &self.what {
            What::Text(text) => Value::String(text.clone()),
            What::Literal(value, _) => value.clone(),
            What::Table(entries) => {
                let pair =
                    |(name, entry): (&String, &Entry)| (name.clone(), entry.value.to_value());
                Value::Object(entries.iter().map(pair).collect())
            }
            What::List(items) => items.iter().map(|item| item.to_value()).collect(),
        }
    }

    /// The line of a field such as `groups[0].resources.gpus`, or of the nearest part of its path that is written.
    pub(super) fn line_of(&self, field: &str) -> Option<u64> {
        let path = field.strip_prefix('.').unwrap_or(field);
        match &self.what {
            What::Text(_) | What::Literal(..) => None,
            What::Table(entries) => {
                let (entry, rest) = first_of_path(entries, path)?;
                entry.value.line_of(rest).or(Some(entry.line))
            }
            What::List(items) => {
                let (index, rest) = path.strip_prefix('[')?.split_once(']')?;
                let item = items.get(index.parse::<usize>().ok()?)?;
                item.line_of(rest).or(Some(item.line))
            }
        }
    }

    /// Makes texts of the numbers, flags and dates that stand where a text is wanted.
    pub(super) fn take_texts(&self, value: &mut Value, kind: Kind) {
        match (kind, value) {
            (Kind::Text | Kind::Path, value) => take_text(value, Some(self)),
            // `command: true` is the program of that name.
            (Kind::Command, value @ Value::Bool(_)) => take_text(value, Some(self)),
            (Kind::Texts, value @ Value::Number(_)) => take_text(value, Some(self)),
            (Kind::Texts | Kind::Command, Value::Array(items)) => {
                for (index, item) in items.iter_mut().enumerate() {
                    take_text(item, self.item(index));
                }
            }
            (Kind::Map, Value::Object(map)) if !map.contains_key(TOML_DATE) => {
                for (name, item) in map {
                    take_text(item, self.value_of(name));
                }
            }
            (Kind::Parameters, Value::Object(map)) => {
                for (name, values) in map {
                    self.take_texts_of_key(name, values, Kind::Texts);
                }
            }
            (Kind::Parameters, Value::Array(rows)) => {
                for (index, row) in rows.iter_mut().enumerate() {
                    if let Some(written) = self.item(index) {
                        written.take_texts(row, Kind::Map);
                    }
                }
            }
            (Kind::Jobs, Value::Object(jobs)) => {
                for (name, job) in jobs {
                    self.take_texts_of_key(name, job, Kind::Table(JOB));
                }
            }
            (Kind::Table(keys), Value::Object(map)) => {
                for Key { name, kind, .. } in keys {
                    if let Some(value) = map.get_mut(*name) {
                        self.take_texts_of_key(name, value, *kind);
                    }
                }
            }
            (Kind::Tables(keys), Value::Array(tables)) => {
                for (index, table) in tables.iter_mut().enumerate() {
                    if let Some(written) = self.item(index) {
                        written.take_texts(table, Kind::Table(keys));
                    }
                }
            }
            _ => {}
        }
    }

    /// The same for the value of one key of this table.
    pub(super) fn take_texts_of_key(&self, name: &str, value: &mut Value, kind: Kind) {
        if let Some(written) = self.value_of(name) {
            written.take_texts(value, kind);
        }
    }

    fn value_of(&self, name: &str) -> Option<&Written> {
        match &self.what {
            What::Table(entries) => entries.get(name).map(|entry| &*entry.value),
            _ => None,
        }
    }

    fn item(&self, index: usize) -> Option<&Written> {
        match &self.what {
            What::List(items) => items.get(index).map(|item| &**item),
            _ => None,
        }
    }
}

/// The entry that a path begins with, and the rest of the path. Names may have dots, so the longest one counts.
fn first_of_path<'e, 'p>(
    entries: &'e BTreeMap<String, Entry>,
    path: &'p str,
) -> Option<(&'e Entry, &'p str)> {
    let ends = path.rmatch_indices(['.', '[']).map(|(at, _)| at);
    let mut ends = [path.len()].into_iter().chain(ends).filter(|end| *end > 0);
    let bare = ends.find_map(|end| Some((entries.get(&path[..end])?, &path[end..])));
    bare.or_else(|| {
        let mut quoted = serde_json::Deserializer::from_str(path).into_iter::<String>();
        let name = quoted.next()?.ok()?;
        Some((entries.get(&name)?, &path[quoted.byte_offset()..]))
    })
}

/// Makes a text of a number, a flag or a date that stands where a text is wanted.
fn take_text(value: &mut Value, written: Option<&Written>) {
    if let Some(What::Literal(_, text)) = written.map(|written| &written.what)
        && !value.is_null()
    {
        *value = Value::String(text.clone());
    }
}
