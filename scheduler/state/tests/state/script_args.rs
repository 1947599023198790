//! One line of a [script](crate::script).

use std::collections::BTreeMap;

/// A line's words: positional ones and options.
pub(crate) struct Words<'a> {
    pub(crate) words: Vec<&'a str>,
    pub(crate) options: BTreeMap<&'a str, &'a str>,
}

impl<'a> Words<'a> {
    pub(crate) fn of(line: &'a str) -> Self {
        let (options, words): (Vec<_>, Vec<_>) =
            line.split_whitespace().partition(|w| w.contains('='));
        let options = options
            .into_iter()
            .map(|o| o.split_once('=').expect("partitioned"));
        Self {
            words,
            options: options.collect(),
        }
    }

    pub(crate) fn number<T: std::str::FromStr>(&self, name: &str, default: T) -> T {
        match self.options.get(name) {
            Some(text) => text.parse().ok().unwrap_or_else(|| panic!("{name}={text}")),
            None => default,
        }
    }

    pub(crate) fn milli(&self, name: &str, default: f64) -> u32 {
        (self.number(name, default) * 1000.0) as u32
    }

    pub(crate) fn yes(&self, name: &str) -> bool {
        self.options.get(name) == Some(&"yes")
    }

    pub(crate) fn rest(&self, from: usize) -> String {
        self.words.get(from..).unwrap_or_default().join(" ")
    }
}
