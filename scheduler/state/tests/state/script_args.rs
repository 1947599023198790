//! The parser for one line of a [script](crate::script).

use std::collections::BTreeMap;

/// A script line, split into positional words and `key=value` options.
pub(crate) struct ScriptArgs<'a> {
    pub(crate) words: Vec<&'a str>,
    pub(crate) options: BTreeMap<&'a str, &'a str>,
}

impl<'a> ScriptArgs<'a> {
    pub(crate) fn parse(line: &'a str) -> Self {
        let (options, words): (Vec<_>, Vec<_>) =
            line.split_whitespace().partition(|word| word.contains('='));
        let options = options
            .into_iter()
            .map(|option| option.split_once('=').expect("partitioned"));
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

    pub(crate) fn flag(&self, name: &str) -> bool {
        self.options.get(name) == Some(&"yes")
    }

    pub(crate) fn join_from(&self, start: usize) -> String {
        self.words.get(start..).unwrap_or_default().join(" ")
    }
}
