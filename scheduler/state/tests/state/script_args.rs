//! The parser for one line of a [script](crate::script).

use std::collections::BTreeMap;
use std::str::FromStr;

/// A script line, split into positional words and `key=value` options.
pub(crate) struct ScriptArgs<'a> {
    pub(crate) words: Vec<&'a str>,
    options: BTreeMap<&'a str, &'a str>,
}

impl<'a> ScriptArgs<'a> {
    pub(crate) fn parse(line: &'a str) -> Self {
        let mut words = Vec::new();
        let mut options = BTreeMap::new();
        for word in line.split_whitespace() {
            if let Some((key, value)) = word.split_once('=') {
                options.insert(key, value);
            } else {
                words.push(word);
            }
        }
        Self { words, options }
    }

    pub(crate) fn option(&self, name: &str) -> Option<&'a str> {
        self.options.get(name).copied()
    }

    /// Parses an option if it is present. Panics if it is malformed.
    pub(crate) fn parsed<T: FromStr>(&self, name: &str) -> Option<T> {
        let text = self.option(name)?;
        let Ok(value) = text.parse() else {
            panic!("malformed option {name}={text}");
        };
        Some(value)
    }

    pub(crate) fn number<T: FromStr>(&self, name: &str, default: T) -> T {
        self.parsed(name).unwrap_or(default)
    }

    /// Returns a decimal option in thousandths.
    pub(crate) fn milli(&self, name: &str, default: f64) -> u32 {
        (self.number(name, default) * 1000.0) as u32
    }

    pub(crate) fn flag(&self, name: &str) -> bool {
        self.option(name) == Some("yes")
    }

    /// Returns the words from position `start` on, joined by spaces.
    pub(crate) fn join_from(&self, start: usize) -> String {
        self.words.get(start..).unwrap_or_default().join(" ")
    }
}
