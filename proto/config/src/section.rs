//! One table of a file, from which keys are taken.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use berth_types::{Fault, units};
use toml::de::{DeTable, DeValue};

use crate::document::Notes;
use crate::suggest;

/// Enough of a text to recognise it.
const SHOWN: usize = 40;

/// A table. Each read takes its key away and is `None` if there is none or it is faulty. Keys that nobody has asked for
/// are faults as soon as the section is dropped, so ask for all of them before you turn back.
#[derive(Debug)]
pub struct Section<'t> {
    notes: Rc<Notes>,
    path: String,
    line: u64,
    table: DeTable<'t>,
    /// Keys that were asked for, each with its line or that of the table.
    known: Vec<(&'static str, u64)>,
}

impl<'t> Section<'t> {
    pub(crate) fn new(notes: &Rc<Notes>, path: String, line: u64, table: DeTable<'t>) -> Self {
        Self {
            notes: Rc::clone(notes),
            path,
            line,
            table,
            known: Vec::new(),
        }
    }

    /// The line where it begins.
    pub fn line(&self) -> u64 {
        self.line
    }

    /// Its path; empty for the whole file.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// What is left is no fault, since nobody can tell what would belong here.
    pub fn pass_over(&mut self) {
        self.table = DeTable::new();
    }

    fn at(&self, key: &str) -> String {
        match self.path.as_str() {
            "" => key.to_owned(),
            path => format!("{path}.{key}"),
        }
    }

    /// Notes a fault of a key, or of a part of one, such as `labels.zone` and `dirs[2]`.
    pub fn fault(&self, key: &str, what: impl Into<String>, hint: impl Into<String>) {
        let whole = key.split(['.', '[']).next();
        let asked = self.known.iter().find(|(known, _)| Some(*known) == whole);
        let line = asked.map_or(self.line, |(_, line)| *line);
        self.notes.add(line, Fault::new(self.at(key), what, hint));
    }

    /// True if a fault of a key was noted.
    pub fn is_faulty(&self, key: &str) -> bool {
        self.notes.has(&self.at(key))
    }

    /// What is sound, or nothing and a fault: what is wrong, and what would be right.
    pub fn checked<T>(&self, key: &str, found: Result<T, (String, String)>) -> Option<T> {
        found
            .map_err(|(what, hint)| self.fault(key, what, hint))
            .ok()
    }

    /// The line of a key and its value.
    fn take(&mut self, key: &'static str) -> Option<(u64, DeValue<'t>)> {
        let found = self.table.remove_entry(key).map(|(name, value)| {
            let line = self.notes.line(name.span().start);
            (line, value.into_inner())
        });
        if self.known.iter().all(|(known, _)| *known != key) {
            let line = found.as_ref().map_or(self.line, |(line, _)| *line);
            self.known.push((key, line));
        }
        found
    }

    /// The line and value of a key whose type the caller checks.
    pub fn value(&mut self, key: &'static str) -> Option<(u64, DeValue<'t>)> {
        self.take(key)
    }

    /// What `read` finds in a key, if anything; else `hint` says what belongs there.
    fn read<T>(
        &mut self,
        key: &'static str,
        hint: &str,
        read: impl FnOnce(&DeValue<'t>) -> Option<T>,
    ) -> Option<T> {
        let (_, value) = self.take(key)?;
        let found = read(&value);
        if found.is_none() {
            self.fault(key, impossible(&value), hint);
        }
        found
    }

    /// What `read` makes of a key that has to be there.
    pub fn required<T>(
        &mut self,
        key: &'static str,
        hint: &str,
        read: impl FnOnce(&mut Self, &'static str) -> Option<T>,
    ) -> Option<T> {
        let found = read(self, key);
        if found.is_none() {
            self.missing(key, hint);
        }
        found
    }

    /// Notes that a key should say something, unless what it says is faulty.
    pub fn missing(&self, key: &str, hint: &str) {
        if !self.is_faulty(key) {
            self.fault(key, "missing", hint);
        }
    }

    /// A text.
    pub fn text(&mut self, key: &'static str) -> Option<String> {
        let read = |value: &DeValue<'_>| value.as_str().map(str::to_owned);
        self.read(key, "a string in quotes", read)
    }

    /// A text that says something.
    pub fn filled(&mut self, key: &'static str) -> Option<String> {
        let text = self.text(key)?;
        if text.is_empty() {
            self.fault(key, "empty", "set it");
            return None;
        }
        Some(text)
    }

    /// An absolute path.
    pub fn absolute(&mut self, key: &'static str) -> Option<String> {
        let path = self.text(key)?;
        if !path.starts_with('/') {
            self.fault(key, format!("`{path}` is not absolute"), "start with `/`");
        }
        Some(path)
    }

    /// True if the key is there and says just this. Otherwise it can still be read as something else.
    pub fn says(&mut self, key: &'static str, text: &str) -> bool {
        let says = self
            .table
            .get(key)
            .and_then(|value| value.get_ref().as_str())
            == Some(text);
        if says {
            self.take(key);
        }
        says
    }

    /// One of a few words.
    pub fn choice<'c>(&mut self, key: &'static str, words: &[&'c str]) -> Option<&'c str> {
        let text = self.text(key)?;
        let found = words.iter().find(|word| **word == text).copied();
        if found.is_none() {
            let all = words.join(", ");
            let hint = match nearest(&text, words.iter().copied()) {
                Some(near) => format!("did you mean `{near}`? One of {all}"),
                None => format!("one of {all}"),
            };
            self.fault(key, format!("`{text}` is not known"), hint);
        }
        found
    }

    /// A list of texts.
    pub fn texts(&mut self, key: &'static str) -> Option<Vec<String>> {
        self.read(key, "a list of strings", |value| {
            let texts = value.as_array()?.iter();
            texts
                .map(|t| Some(t.get_ref().as_str()?.to_owned()))
                .collect()
        })
    }

    /// A table of texts with names of the writer's choice; empty if there is none.
    pub fn named_texts(&mut self, key: &'static str) -> BTreeMap<String, String> {
        let read = |_: &Self, _: &str, _, value| match value {
            DeValue::String(text) => Ok(text.into_owned()),
            other => Err((impossible(&other), "a string in quotes".to_owned())),
        };
        self.table(key).named(read).collect()
    }

    /// A table of whole numbers with names of the writer's choice; empty if there is none.
    pub fn named_counts(&mut self, key: &'static str) -> BTreeMap<String, u64> {
        let read = |_: &Self, _: &str, _, value: DeValue<'t>| {
            whole(&value).ok_or_else(|| (impossible(&value), "a whole number".to_owned()))
        };
        self.table(key).named(read).collect()
    }

    /// Tables with names of the writer's choice, below one of this name.
    pub fn named_tables(&mut self, key: &'static str) -> BTreeMap<String, Section<'t>> {
        let read = |all: &Self, name: &str, line, value| match value {
            DeValue::Table(table) => Ok(Section::new(&all.notes, all.at(name), line, table)),
            other => Err((impossible(&other), format!("a table: [{}]", all.at(name)))),
        };
        self.table(key).named(read).collect()
    }

    /// What `read` makes of every name with its line and value.
    fn named<T>(
        mut self,
        read: impl Fn(&Self, &str, u64, DeValue<'t>) -> Result<T, (String, String)>,
    ) -> impl Iterator<Item = (String, T)> {
        let table = std::mem::take(&mut self.table);
        table.into_iter().filter_map(move |(name, value)| {
            let line = self.notes.line(name.span().start);
            let name = name.into_inner().into_owned();
            match read(&self, &name, line, value.into_inner()) {
                Ok(found) => Some((name, found)),
                Err((what, hint)) => {
                    let fault = Fault::new(self.at(&name), what, hint);
                    self.notes.add(line, fault);
                    None
                }
            }
        })
    }

    /// `true` or `false`.
    pub fn flag(&mut self, key: &'static str) -> Option<bool> {
        self.read(key, "true or false, without quotes", DeValue::as_bool)
    }

    /// A whole number.
    pub fn count(&mut self, key: &'static str, range: RangeInclusive<u64>) -> Option<u64> {
        let most = (*range.end() < u64::MAX).then_some(range.end());
        let hint = format!("a whole number {}", within(range.start(), most));
        self.read(key, &hint, |value| {
            whole(value).filter(|number| range.contains(number))
        })
    }

    /// A number, whole or with a fraction.
    pub fn number(&mut self, key: &'static str, range: RangeInclusive<f64>) -> Option<f64> {
        let most = (*range.end() < f64::MAX).then_some(range.end());
        let hint = format!("a number {}", within(range.start(), most));
        self.read(key, &hint, |value| {
            let float = value.as_float().and_then(|f| f.as_str().parse().ok());
            let number = float.or_else(|| whole(value).map(|n| n as f64));
            number.filter(|number| range.contains(number))
        })
    }

    /// An amount with its unit, such as `80GiB`, in capital or small letters.
    pub fn bytes(&mut self, key: &'static str) -> Option<u64> {
        self.read(key, "an amount such as \"80GiB\"", amount)
    }

    /// The same, or a bare number of bytes.
    pub fn bytes_or_count(&mut self, key: &'static str) -> Option<u64> {
        self.read(key, "an amount such as \"80GiB\"", |value| {
            whole(value).or_else(|| amount(value))
        })
    }

    /// A duration with its unit, such as `250ms`.
    pub fn duration(&mut self, key: &'static str) -> Option<Duration> {
        const HINT: &str = "a duration with its unit, such as \"250ms\", \"4s\" or \"30days\"";
        let text = self.read(key, HINT, |value| value.as_str().map(str::to_owned))?;
        let found = humantime::parse_duration(&text);
        let told =
            found.map_err(|error| (format!("`{text}` is no duration: {error}"), HINT.into()));
        self.checked(key, told)
    }

    /// A duration that is neither shorter nor longer than that.
    pub fn duration_within(
        &mut self,
        key: &'static str,
        range: RangeInclusive<Duration>,
    ) -> Option<Duration> {
        let found = self.duration(key)?;
        if range.contains(&found) {
            return Some(found);
        }
        let [found, least, most] = [found, *range.start(), *range.end()]
            .map(|d| humantime::format_duration(d).to_string());
        let what = format!("{found} is not possible");
        self.fault(key, what, within(&least, Some(&most)));
        None
    }

    /// A table below this one; empty if it is not there.
    pub fn table(&mut self, key: &'static str) -> Section<'t> {
        let path = self.at(key);
        let (line, table) = match self.take(key) {
            None => (self.line, DeTable::new()),
            Some((line, DeValue::Table(table))) => (line, table),
            Some((line, other)) => {
                self.fault(key, impossible(&other), format!("a table: [{path}]"));
                (line, DeTable::new())
            }
        };
        Section::new(&self.notes, path, line, table)
    }

    /// A list of tables below this one.
    pub fn tables(&mut self, key: &'static str) -> Vec<Section<'t>> {
        let path = self.at(key);
        let hint = format!("tables: [[{path}]]");
        let list = match self.take(key) {
            None => return Vec::new(),
            Some((_, DeValue::Array(list))) => list,
            Some((_, other)) => {
                self.fault(key, impossible(&other), hint);
                return Vec::new();
            }
        };
        let mut sections = Vec::new();
        for (index, entry) in list.into_iter().enumerate() {
            let line = self.notes.line(entry.span().start);
            match entry.into_inner() {
                DeValue::Table(table) => {
                    let path = format!("{path}[{index}]");
                    sections.push(Section::new(&self.notes, path, line, table));
                }
                other => self.fault(&format!("{key}[{index}]"), impossible(&other), &hint),
            }
        }
        sections
    }
}

impl Drop for Section<'_> {
    fn drop(&mut self) {
        for name in std::mem::take(&mut self.table)
            .into_iter()
            .map(|(name, _)| name)
        {
            let known = self.known.iter().map(|(known, _)| *known);
            let hint = match nearest(name.get_ref(), known.clone()) {
                Some(near) => format!("did you mean `{near}`?"),
                None => format!("known keys: {}", known.collect::<Vec<_>>().join(", ")),
            };
            let fault = Fault::new(self.at(name.get_ref()), "unknown key", hint);
            self.notes.add(self.notes.line(name.span().start), fault);
        }
    }
}

fn whole(value: &DeValue<'_>) -> Option<u64> {
    let number = value.as_integer()?;
    let number = i64::from_str_radix(number.as_str(), number.radix()).ok()?;
    u64::try_from(number).ok()
}

fn amount(value: &DeValue<'_>) -> Option<u64> {
    value.as_str().and_then(units::bytes)
}

fn within<T: std::fmt::Display>(least: &T, most: Option<&T>) -> String {
    match most {
        Some(most) => format!("from {least} to {most}"),
        None => format!("from {least}"),
    }
}

fn impossible(value: &DeValue<'_>) -> String {
    let told = match value {
        DeValue::String(text) => format!("`{}`", text.chars().take(SHOWN).collect::<String>()),
        DeValue::Integer(number) => format!("`{number}`"),
        DeValue::Float(number) => format!("`{number}`"),
        DeValue::Boolean(flag) => format!("`{flag}`"),
        other => format!("a value of type {}", other.type_str()),
    };
    format!("{told} is not possible")
}
