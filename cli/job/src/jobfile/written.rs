//! How a job file is written: the line of each key, and the exact text of each value.
//!
//! Values that must be texts are taken as they stand in the file, so `LR: 0.10` sets `0.10` and not `0.1`.

use std::collections::BTreeMap;
use std::rc::Rc;

use saphyr_parser::{Event, Parser};
use serde_json::Value;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::keys::{JOB, Key, Kind};

/// What TOML's parser makes of a date.
pub(super) const TOML_DATE: &str = "$__toml_private_datetime";
/// The key of YAML that takes over the keys of another table.
const MERGE: &str = "<<";

/// A value with its place in the file.
#[derive(Debug)]
pub(super) struct Written {
    line: u64,
    what: What,
}

#[derive(Debug)]
enum What {
    Plain(String),
    Table(Vec<Entry>),
    List(Vec<Rc<Written>>),
}

#[derive(Clone, Debug)]
struct Entry {
    name: String,
    line: u64,
    value: Rc<Written>,
}

/// A table or list whose end was not read yet.
struct Open {
    anchor: usize,
    value: Written,
    /// A key that waits for its value.
    key: Option<(String, u64)>,
}

impl Open {
    fn push(&mut self, value: Rc<Written>) {
        match (&mut self.value.what, self.key.take()) {
            (What::List(items), _) => items.push(value),
            (What::Table(entries), Some((name, line))) => entries.push(Entry { name, line, value }),
            (What::Table(_), None) => {
                let name = match &value.what {
                    What::Plain(text) => text.clone(),
                    What::Table(_) | What::List(_) => String::new(),
                };
                self.key = Some((name, value.line));
            }
            (What::Plain(_), _) => {}
        }
    }
}

impl Written {
    /// Of a document in YAML; `None` if it is none.
    pub(super) fn of_yaml(text: &str) -> Option<Self> {
        let mut anchors: BTreeMap<usize, Rc<Written>> = BTreeMap::new();
        let mut open: Vec<Open> = Vec::new();
        for event in Parser::new_from_str(text) {
            let (event, span) = event.ok()?;
            let line = span.start.line() as u64;
            let mut begin = |anchor, what| {
                let value = Written { line, what };
                let key = None;
                open.push(Open { anchor, value, key });
            };
            let (anchor, value) = match event {
                Event::MappingStart(anchor, _) => {
                    begin(anchor, What::Table(Vec::new()));
                    continue;
                }
                Event::SequenceStart(anchor, _) => {
                    begin(anchor, What::List(Vec::new()));
                    continue;
                }
                Event::MappingEnd | Event::SequenceEnd => {
                    let done = open.pop()?;
                    (done.anchor, Rc::new(done.value))
                }
                Event::Scalar(text, _, anchor, _) => {
                    let what = What::Plain(text.into_owned());
                    (anchor, Rc::new(Written { line, what }))
                }
                Event::Alias(anchor) => (0, Rc::clone(anchors.get(&anchor)?)),
                _ => continue,
            };
            if anchor > 0 {
                anchors.insert(anchor, Rc::clone(&value));
            }
            match open.last_mut() {
                Some(parent) => parent.push(value),
                None => {
                    drop(anchors);
                    return Rc::into_inner(value);
                }
            }
        }
        None
    }

    /// Of a document in TOML; `None` if it is none.
    pub(super) fn of_toml(text: &str) -> Option<Self> {
        let ends: Vec<usize> = text.match_indices('\n').map(|(at, _)| at).collect();
        let line = |offset: usize| 1 + ends.partition_point(|end| *end < offset) as u64;
        let top = DeTable::parse(text).ok()?;
        Some(Self {
            line: 1,
            what: table(top.get_ref(), text, &line),
        })
    }

    /// The line of a field such as `groups[0].resources.gpus`, or of the nearest part of its path that is written.
    pub(super) fn line_of(&self, field: &str) -> Option<u64> {
        let rest = field.strip_prefix('.').unwrap_or(field);
        match &self.what {
            What::Plain(_) => None,
            What::Table(_) => {
                let entries = self.entries().into_iter();
                let (entry, rest) = entries
                    .filter_map(|entry| Some((after(rest, &entry.name)?, entry)))
                    .map(|(rest, entry)| (entry, rest))
                    .min_by_key(|(_, rest)| rest.len())?;
                entry.value.line_of(rest).or(Some(entry.line))
            }
            What::List(items) => {
                let (index, rest) = rest.strip_prefix('[')?.split_once(']')?;
                let item = items.get(index.parse::<usize>().ok()?)?;
                item.line_of(rest).or(Some(item.line))
            }
        }
    }

    /// The keys of a table: first its own, then those that it takes over.
    fn entries(&self) -> Vec<&Entry> {
        let What::Table(own) = &self.what else {
            return Vec::new();
        };
        let merged = own.iter().filter(|entry| entry.name == MERGE);
        let merged = merged.flat_map(|entry| match &entry.value.what {
            What::List(tables) => tables.iter().flat_map(|table| table.entries()).collect(),
            _ => entry.value.entries(),
        });
        own.iter().chain(merged).collect()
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
        let mut entries = self.entries().into_iter();
        entries
            .find(|entry| entry.name == name)
            .map(|entry| &*entry.value)
    }

    fn item(&self, index: usize) -> Option<&Written> {
        match &self.what {
            What::List(items) => items.get(index).map(|item| &**item),
            _ => None,
        }
    }
}

/// What follows a name at the beginning of a path.
fn after<'p>(path: &'p str, name: &str) -> Option<&'p str> {
    let quoted = format!("{name:?}");
    let rest = path
        .strip_prefix(name)
        .filter(|_| !name.is_empty())
        .or_else(|| path.strip_prefix(&quoted))?;
    (rest.is_empty() || rest.starts_with(['.', '['])).then_some(rest)
}

fn table(table: &DeTable<'_>, text: &str, line: &dyn Fn(usize) -> u64) -> What {
    let entries = table.iter().map(|(name, value)| Entry {
        name: name.get_ref().to_string(),
        line: line(name.span().start),
        value: Rc::new(toml_value(value, text, line)),
    });
    What::Table(entries.collect())
}

fn toml_value(value: &Spanned<DeValue<'_>>, text: &str, line: &dyn Fn(usize) -> u64) -> Written {
    let what = match value.get_ref() {
        DeValue::Table(inner) => table(inner, text, line),
        DeValue::Array(items) => {
            let items = items.iter().map(|item| toml_value(item, text, line));
            What::List(items.map(Rc::new).collect())
        }
        _ => What::Plain(text.get(value.span()).unwrap_or_default().to_owned()),
    };
    Written {
        line: line(value.span().start),
        what,
    }
}

/// Makes a text of a number, a flag or a date that stands where a text is wanted.
fn take_text(value: &mut Value, written: Option<&Written>) {
    let is_plain = match value {
        Value::Bool(_) | Value::Number(_) => true,
        Value::Object(map) => map.contains_key(TOML_DATE),
        Value::Null | Value::String(_) | Value::Array(_) => false,
    };
    if let Some(What::Plain(text)) = written.filter(|_| is_plain).map(|w| &w.what) {
        *value = Value::String(text.clone());
    }
}
