//! YAML, with anchors and merge keys.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::error::{MAX_ALIASED_BYTES, MAX_ALIASED_VALUES, MAX_NESTING, Refusal};
use super::lenient;
use crate::jobfile::syntax_tree::{Entry, What, Written};
use crate::yaml::literal;
use granit_parser::{ErrorKind, Event, Parser, ScalarStyle, ScanError, StructureStyle, Tag};

const LANGUAGE: &str = "YAML";
/// The key that takes over the keys of other tables.
const MERGE: &str = "<<";

/// What a value would be with a copy for each alias in it.
#[derive(Clone, Copy, Default)]
struct Size {
    values: u64,
    bytes: u64,
    /// Tables and lists within each other.
    depth: usize,
}

/// A table or list whose end was not read yet.
struct Open {
    anchor: usize,
    written: Written,
    size: Size,
    /// A key that waits for its value, with its line.
    key: Option<(String, u64)>,
    is_in_brackets: bool,
}

/// Puts the parser's events together.
#[derive(Default)]
struct Builder {
    open: Vec<Open>,
    anchors: BTreeMap<usize, (Arc<Written>, Size)>,
    /// What all aliases so far stand for.
    aliased: Size,
    top: Option<Arc<Written>>,
}

pub(in crate::jobfile) fn parse(text: &str) -> Result<Written, Refusal> {
    let (mut text, mut read_bytes) = (Cow::from(text), 0);
    loop {
        let mut builder = Builder::default();
        let Some(error) = builder.read(&text)? else {
            return Ok(builder.into_document());
        };
        read_bytes += text.len();
        let is_in_brackets = builder.open.last().is_some_and(|open| open.is_in_brackets);
        match lenient::mended(&text, &error, is_in_brackets) {
            Some(mended) if read_bytes <= lenient::MAX_REREAD_BYTES => text = mended.into(),
            _ => return Err(refusal(&error, &text)),
        }
    }
}

impl Builder {
    /// Reads to the end, or to what the parser does not take.
    fn read(&mut self, text: &str) -> Result<Option<ScanError>, Refusal> {
        // As libyaml and PyYAML have it, by which people check their files.
        let options = granit_parser::options! { block_scalar_eof_without_line_feed: true };
        for event in Parser::new_from_str_with_options(text, options) {
            match event {
                Ok((event, span)) => self.on_event(event, span.start.line() as u64)?,
                Err(error) => return Ok(Some(error)),
            }
        }
        Ok(None)
    }

    fn into_document(self) -> Written {
        drop(self.anchors);
        let nothing = || Written {
            line: 1,
            what: What::Literal(serde_json::Value::Null, String::new()),
        };
        self.top.and_then(Arc::into_inner).unwrap_or_else(nothing)
    }

    fn on_event(&mut self, event: Event<'_>, line: u64) -> Result<(), Refusal> {
        match event {
            Event::MappingStart {
                anchor_id, style, ..
            } => self.begin(anchor_id, What::Table(BTreeMap::new()), style, line),
            Event::SequenceStart {
                anchor_id, style, ..
            } => self.begin(anchor_id, What::List(Vec::new()), style, line),
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => self.end(),
            Event::Scalar {
                value,
                style,
                anchor_id,
                tag,
                ..
            } => {
                let is_plain = matches!(style, ScalarStyle::Plain { .. });
                let size = Size {
                    values: 1,
                    bytes: value.len() as u64,
                    depth: 0,
                };
                let what = scalar(value.into_owned(), is_plain, tag.as_deref(), line);
                self.add(anchor_id, Arc::new(Written { line, what }), size)
            }
            Event::Alias { anchor_id, .. } => self.alias(anchor_id, line),
            _ => Ok(()),
        }
    }

    fn begin(
        &mut self,
        anchor: usize,
        what: What,
        style: StructureStyle,
        line: u64,
    ) -> Result<(), Refusal> {
        if self.open.len() == MAX_NESTING {
            return Err(Refusal::TooDeep { line });
        }
        let size = Size {
            values: 1,
            bytes: 0,
            depth: 1,
        };
        self.open.push(Open {
            anchor,
            written: Written { line, what },
            size,
            key: None,
            is_in_brackets: style == StructureStyle::Flow,
        });
        Ok(())
    }

    fn end(&mut self) -> Result<(), Refusal> {
        let Some(mut done) = self.open.pop() else {
            return Ok(());
        };
        if let What::Table(entries) = &mut done.written.what {
            merge(entries)?;
        }
        self.add(done.anchor, Arc::new(done.written), done.size)
    }

    fn alias(&mut self, anchor: usize, line: u64) -> Result<(), Refusal> {
        let Some((written, size)) = self.anchors.get(&anchor).cloned() else {
            let what = format!("the alias at line {line} is a part of what it stands for");
            return Err(invalid(what, "put the anchor on another table"));
        };
        self.aliased.values += size.values;
        self.aliased.bytes += size.bytes;
        if self.aliased.values > MAX_ALIASED_VALUES || self.aliased.bytes > MAX_ALIASED_BYTES {
            return Err(Refusal::TooMuchAliased { line });
        }
        if self.open.len() + size.depth > MAX_NESTING {
            return Err(Refusal::TooDeep { line });
        }
        self.add(0, written, size)
    }

    /// Gives a complete value to the table or list around it. Anchors are numbered from 1.
    fn add(&mut self, anchor: usize, value: Arc<Written>, size: Size) -> Result<(), Refusal> {
        if anchor > 0 {
            self.anchors.insert(anchor, (Arc::clone(&value), size));
        }
        let Some(parent) = self.open.last_mut() else {
            return self.finish(value);
        };
        parent.size.bytes += size.bytes;
        parent.size.depth = parent.size.depth.max(size.depth + 1);
        match (&mut parent.written.what, parent.key.take()) {
            (What::Table(_), None) => {
                parent.key = Some((key(&value)?, value.line));
                return Ok(());
            }
            (What::Table(entries), Some((key, line))) => {
                if let Some(first) = entries.get(&key) {
                    return Err(Refusal::Duplicate {
                        language: LANGUAGE,
                        key,
                        first_line: first.line,
                        line,
                    });
                }
                entries.insert(key, Entry { line, value });
            }
            (What::List(items), _) => items.push(value),
            (What::Text(_) | What::Literal(..), _) => {}
        }
        parent.size.values += size.values;
        Ok(())
    }

    /// Templates leave empty documents before and behind the one that counts.
    fn finish(&mut self, document: Arc<Written>) -> Result<(), Refusal> {
        if matches!(&document.what, What::Literal(value, _) if value.is_null()) {
            return Ok(());
        }
        let line = document.line;
        match self.top.replace(document) {
            None => Ok(()),
            Some(_) => Err(invalid(
                format!("a second document begins at line {line}"),
                "a file has one; several jobs stand below `jobs:`, each under its name",
            )),
        }
    }
}

fn scalar(text: String, is_plain: bool, tag: Option<&Tag>, line: u64) -> What {
    let may_be_literal = match tag {
        None => is_plain,
        Some(tag) if tag.handle() == "!" && !tag.suffix().is_empty() => {
            // Another tool's `!ENV x` or `!include x` is not the text `x`: as a table, no key of a job takes it.
            let value = Arc::new(Written {
                line,
                what: What::Text(text),
            });
            return What::Table([(tag.to_string(), Entry { line, value })].into());
        }
        Some(tag) => matches!(tag.core_suffix(), Some("bool" | "int" | "float" | "null")),
    };
    match may_be_literal.then(|| literal(&text)).flatten() {
        Some(value) => What::Literal(value, text),
        None => What::Text(text),
    }
}

fn key(written: &Written) -> Result<String, Refusal> {
    match &written.what {
        What::Text(text) | What::Literal(_, text) => Ok(text.clone()),
        What::Table(_) | What::List(_) => Err(invalid(
            format!("a table or a list stands as a key at line {}", written.line),
            "quote a string that begins with `{` or `[`",
        )),
    }
}

/// Replaces a merge key by the keys that it takes over. The table's own count most, then those of the first that is named.
pub(super) fn merge(entries: &mut BTreeMap<String, Entry>) -> Result<(), Refusal> {
    let Some(Entry { line, value }) = entries.remove(MERGE) else {
        return Ok(());
    };
    let tables = match &value.what {
        What::List(tables) => tables.as_slice(),
        _ => std::slice::from_ref(&value),
    };
    for table in tables {
        let What::Table(more) = &table.what else {
            let what = format!("a merge key `<<` needs a table or a list of tables at line {line}");
            return Err(invalid(what, "such as `<<: *base`"));
        };
        for (name, entry) in more {
            entries.entry(name.clone()).or_insert_with(|| entry.clone());
        }
    }
    Ok(())
}

fn invalid(what: String, hint: &'static str) -> Refusal {
    Refusal::Syntax {
        language: LANGUAGE,
        what,
        hint,
    }
}

fn refusal(error: &ScanError, text: &str) -> Refusal {
    let (line, column) = (error.marker().line() as u64, error.marker().col() + 1);
    if *error.kind() == ErrorKind::RecursionLimitExceeded {
        return Refusal::TooDeep { line };
    }
    let indent = |line: &str| line.len() - line.trim_start().len();
    let rest = error.marker().byte_offset().and_then(|at| text.get(at..));
    let hint = if rest.is_some_and(|rest| rest.starts_with(['[', '{'])) {
        "put a text with brackets into quotes, such as \"n[1-4]\""
    } else if text.lines().any(|line| line[..indent(line)].contains('\t')) {
        "indent with spaces instead of tabs"
    } else {
        ""
    };
    invalid(
        format!("{} at line {line} column {column}", error.info()),
        hint,
    )
}
