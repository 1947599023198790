//! JSON, with comments and trailing commas.

use std::collections::BTreeMap;
use std::sync::Arc;

use jsonc_parser::common::Ranged;
use jsonc_parser::errors::ParseErrorKind;
use jsonc_parser::{CollectOptions, ParseOptions, ast, parse_to_ast};
use serde_json::Value;

use super::error::{MAX_NESTING, Refusal};
use super::lines::Lines;
use super::yaml;
use crate::jobfile::syntax_tree::{Entry, What, Written};

const LANGUAGE: &str = "JSON";
/// What goes beyond this is read as YAML, whose rules for it differ from those of JSON5.
const OPTIONS: ParseOptions = ParseOptions {
    allow_comments: true,
    allow_trailing_commas: true,
    allow_loose_object_property_names: false,
    allow_missing_commas: false,
    allow_single_quoted_strings: false,
    allow_hexadecimal_numbers: false,
    allow_unary_plus_numbers: false,
    allow_bare_decimal_point_numbers: false,
    allow_non_finite_numbers: false,
    allow_extended_string_escapes: false,
};

/// True if a text begins as a job file in JSON does.
pub(in crate::jobfile) fn begins(text: &str) -> bool {
    let start = text.trim_start();
    ["{", "//", "/*"].iter().any(|s| start.starts_with(s))
}

/// What is no JSON may still be YAML in braces: single quotes, bare words, `#`. If it is neither, the fault is that of the
/// language which it looks like.
pub(in crate::jobfile) fn parse(text: &str) -> Result<Written, Refusal> {
    let of_json = match strictly(text) {
        Err(refusal @ Refusal::Syntax { .. }) => refusal,
        read => return read,
    };
    let text = without_comments(text);
    let first_key = text.trim_start().trim_start_matches('{').trim_start();
    match yaml::parse(&text) {
        Err(Refusal::Syntax { .. }) if first_key.starts_with('"') => Err(of_json),
        read => read,
    }
}

fn strictly(text: &str) -> Result<Written, Refusal> {
    let source = Source {
        text,
        lines: Lines::of(text),
    };
    let parsed = parse_to_ast(text, &CollectOptions::default(), &OPTIONS);
    let parsed = parsed.map_err(|error| match error.kind() {
        ParseErrorKind::NestingDepthExceeded => Refusal::TooDeep {
            line: source.lines.at(error.range().start),
        },
        _ => invalid(error.to_string()),
    })?;
    let top = parsed
        .value
        .ok_or_else(|| invalid("it is empty".to_owned()))?;
    source.value(top, 1)
}

fn invalid(what: String) -> Refusal {
    Refusal::Syntax {
        language: LANGUAGE,
        what,
        hint: "",
    }
}

struct Source<'t> {
    text: &'t str,
    lines: Lines,
}

impl Source<'_> {
    fn value(&self, value: ast::Value<'_>, depth: usize) -> Result<Written, Refusal> {
        let line = self.lines.at(value.start());
        let spelled = &self.text[value.start()..value.end()];
        let what = match value {
            ast::Value::Object(_) | ast::Value::Array(_) if depth > MAX_NESTING => {
                return Err(Refusal::TooDeep { line });
            }
            ast::Value::Object(object) => self.table(object, depth)?,
            ast::Value::Array(array) => {
                let item = |item| self.value(item, depth + 1).map(Arc::new);
                What::List(
                    array
                        .elements
                        .into_iter()
                        .map(item)
                        .collect::<Result<_, _>>()?,
                )
            }
            ast::Value::StringLit(_) if spelled.contains('\n') => {
                return Err(invalid(format!("a text goes on beyond line {line}")));
            }
            ast::Value::StringLit(text) => What::Text(text.value.into_owned()),
            ast::Value::NumberLit(_) => match spelled.parse() {
                Ok(number) => What::Literal(Value::Number(number), spelled.to_owned()),
                Err(_) => What::Text(spelled.to_owned()),
            },
            ast::Value::BooleanLit(flag) => What::Literal(flag.value.into(), spelled.to_owned()),
            ast::Value::NullKeyword(_) => What::Literal(Value::Null, String::new()),
        };
        Ok(Written { line, what })
    }

    fn table(&self, object: ast::Object<'_>, depth: usize) -> Result<What, Refusal> {
        let mut entries: BTreeMap<String, Entry> = BTreeMap::new();
        for property in object.properties {
            let line = self.lines.at(property.range.start);
            let key = property.name.into_string();
            if let Some(first) = entries.get(&key) {
                return Err(Refusal::Duplicate {
                    language: LANGUAGE,
                    key,
                    first_line: first.line,
                    line,
                });
            }
            let value = Arc::new(self.value(property.value, depth + 1)?);
            entries.insert(key, Entry { line, value });
        }
        yaml::merge(&mut entries)?;
        Ok(What::Table(entries))
    }
}

/// The text with JSON's comments blanked out, so that lines and columns stay.
fn without_comments(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    let mut quote = None;
    let mut before = ' ';
    while let Some(c) = rest.chars().next() {
        let begins = quote.is_none() && (before.is_whitespace() || ",[]{}\"'".contains(before));
        let comment = match rest.get(..2) {
            Some("//") if begins => rest.find('\n').unwrap_or(rest.len()),
            Some("/*") if begins => rest.find("*/").map_or(rest.len(), |at| at + 2),
            _ => 0,
        };
        if comment > 0 {
            let blank = |c| if c == '\n' { '\n' } else { ' ' };
            out.extend(rest[..comment].chars().map(blank));
            (rest, before) = (&rest[comment..], ' ');
            continue;
        }
        let escaped = quote == Some('"') && c == '\\';
        let taken = if escaped {
            rest.chars().take(2).map(char::len_utf8).sum()
        } else {
            c.len_utf8()
        };
        match quote {
            None if c == '"' || c == '\'' => quote = Some(c),
            Some(open) if c == open => quote = None,
            _ => {}
        }
        out.push_str(&rest[..taken]);
        (rest, before) = (&rest[taken..], c);
    }
    out
}
