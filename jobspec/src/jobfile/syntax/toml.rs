//! TOML.

use std::sync::Arc;

use serde_json::{Number, Value, json};
use toml::Spanned;
use toml::de::{DeTable, DeValue, Error};

use super::error::{MAX_NESTING, Refusal};
use super::lines::Lines;
use crate::jobfile::syntax_tree::{Entry, TOML_DATE, What, Written};

/// The parser's message shows the line at fault, which a program may have made as long as the file.
const MAX_MESSAGE_BYTES: usize = 2_000;

pub(in crate::jobfile) fn parse(text: &str) -> Result<Written, Refusal> {
    let source = Source {
        text,
        lines: Lines::of(text),
    };
    let top = DeTable::parse(text).map_err(|error| source.refusal(&error))?;
    let what = source.table(top.into_inner(), 1)?;
    Ok(Written { line: 1, what })
}

struct Source<'t> {
    text: &'t str,
    lines: Lines,
}

impl Source<'_> {
    fn table(&self, table: DeTable<'_>, depth: usize) -> Result<What, Refusal> {
        let entries = table.into_iter().map(|(name, value)| {
            let line = self.lines.at(name.span().start);
            let value = self.value(value, depth + 1)?;
            Ok((name.into_inner().into_owned(), Entry { line, value }))
        });
        entries.collect::<Result<_, _>>().map(What::Table)
    }

    fn value(&self, value: Spanned<DeValue<'_>>, depth: usize) -> Result<Arc<Written>, Refusal> {
        let span = value.span();
        let line = self.lines.at(span.start);
        let spelled = || self.text.get(span.clone()).unwrap_or_default().to_owned();
        // `inf`, and what has too many digits, is a text or a fault, as its key wants.
        let number = |number: Option<Number>| match number {
            Some(number) => What::Literal(number.into(), spelled()),
            None => What::Text(spelled()),
        };
        let what = match value.into_inner() {
            DeValue::Table(_) | DeValue::Array(_) if depth > MAX_NESTING => {
                return Err(Refusal::TooDeep { line });
            }
            DeValue::Table(table) => self.table(table, depth)?,
            DeValue::Array(items) => {
                let items = items.into_iter().map(|item| self.value(item, depth + 1));
                What::List(items.collect::<Result<_, _>>()?)
            }
            DeValue::String(text) => What::Text(text.into_owned()),
            DeValue::Boolean(flag) => What::Literal(Value::Bool(flag), spelled()),
            DeValue::Integer(whole) => {
                let whole = i128::from_str_radix(whole.as_str(), whole.radix());
                number(whole.ok().and_then(Number::from_i128))
            }
            DeValue::Float(float) => number(float.as_str().parse().ok().and_then(Number::from_f64)),
            DeValue::Datetime(date) => {
                What::Literal(json!({ TOML_DATE: date.to_string() }), spelled())
            }
        };
        Ok(Arc::new(Written { line, what }))
    }

    fn refusal(&self, error: &Error) -> Refusal {
        let line = self.lines.at(error.span().map_or(0, |span| span.start));
        // The parser's own limit is above ours, and it has no type for it.
        if error.message().contains("recursion") {
            return Refusal::TooDeep { line };
        }
        let what = match error.to_string() {
            long if long.len() > MAX_MESSAGE_BYTES => format!("{} at line {line}", error.message()),
            short => short.trim_end().to_owned(),
        };
        Refusal::Syntax {
            language: "TOML",
            what,
            hint: hint(self.text),
        }
    }
}

fn hint(text: &str) -> &'static str {
    let ends = |word: &str| text.lines().any(|line| line.trim_end().ends_with(word));
    if ends("= True") || ends("= False") {
        "true and false are written in small letters"
    } else {
        ""
    }
}
