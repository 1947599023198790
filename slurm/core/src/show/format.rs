//! The three ways in which Slurm's commands are told their columns, and how each is laid out.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use crate::Refusal;
use crate::options::Options;

/// A table of fields has a line for each: `name[|alias] letter TITLE [value]`, with `-` for no letter. A field without a value is
/// looked up by its first name.
#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    pub(super) name: &'static str,
    names: &'static str,
    letter: &'static str,
    pub(super) title: &'static str,
    pub(super) fixed: Option<&'static str>,
}

pub(super) fn fields(table: &'static str) -> impl Iterator<Item = Field> {
    table.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let names = words.next()?;
        Some(Field {
            name: names.split('|').next()?,
            names,
            letter: words.next()?,
            title: words.next()?,
            fixed: words.next().map(|value| value.trim_matches('"')),
        })
    })
}

/// For `--helpformat`.
pub fn names(table: &'static str) -> String {
    let all = Vec::from_iter(fields(table).map(|field| format!("{:<20}", field.name)));
    all.chunks(4).map(|line| line.concat() + "\n").collect()
}

/// One of `-o` or `-O`.
#[derive(Clone, Debug, Default)]
pub(super) struct Column {
    /// None for the text before the first.
    pub(super) field: Option<Field>,
    /// As long as its text if 0.
    pub(super) width: usize,
    /// As wide as its longest text.
    pub(super) fits: bool,
    is_right: bool,
    behind: String,
}

/// The widest column.
const MAX_WIDTH: usize = 1 << 16;

impl Column {
    /// Reads `.10` at the start of a text, and returns the rest.
    fn sized<'t>(&mut self, text: &'t str) -> &'t str {
        let text = text.trim_start_matches('-');
        self.is_right = text.starts_with('.');
        let text = text.trim_start_matches('.');
        let rest = text.trim_start_matches(|c: char| c.is_ascii_digit());
        self.width = text[..text.len() - rest.len()]
            .parse()
            .unwrap_or(0)
            .min(MAX_WIDTH);
        rest
    }

    fn print(&self, text: &str, out: &mut String) {
        let length = if text.is_ascii() {
            text.len()
        } else {
            text.chars().count()
        };
        // Slurm cuts no span of time, which would then be another.
        let is_span = || {
            text.starts_with(|c: char| c.is_ascii_digit())
                && self.field.is_some_and(|field| {
                    ["TimeLimit", "TimeLeft", "TimeUsed"].contains(&field.name)
                })
        };
        let spaces = self.width.saturating_sub(length);
        if length > self.width && self.width > 0 && !is_span() {
            out.extend(text.chars().take(self.width));
        } else if self.is_right {
            pad(out, spaces);
            out.push_str(text);
        } else {
            out.push_str(text);
            pad(out, spaces);
        }
        out.push_str(&self.behind);
    }
}

fn pad(out: &mut String, mut spaces: usize) {
    const SPACES: &str = "                    ";
    while spaces > 0 {
        let part = spaces.min(SPACES.len());
        out.push_str(&SPACES[..part]);
        spaces -= part;
    }
}

/// Those that `--format` or `--Format` name, or else `usual`. `what` is a row, for errors.
pub(super) fn columns(
    table: &'static str,
    options: &Options,
    usual: &str,
    what: &str,
) -> Result<Vec<Column>, Refusal> {
    let wrong = |name: &str| Refusal::new(format!("Invalid {what} format specification: {name}"));
    match options.last_of(&["format", "Format"]) {
        Some(("Format", list)) => list
            .split(',')
            .filter(|item| !item.is_empty())
            .map(|item| by_name(table, item).ok_or_else(|| wrong(item)))
            .collect(),
        Some((_, "%all")) => {
            let mut letters = Vec::from_iter(
                fields(table)
                    .map(|field| field.letter)
                    .filter(|letter| *letter != "-"),
            );
            letters.sort_by_key(|letter| (letter.starts_with(char::is_uppercase), *letter));
            by_letters(table, &format!("%{}", letters.join("|%"))).map_err(|name| wrong(&name))
        }
        own => by_letters(table, own.map_or(usual, |(_, text)| text)).map_err(|name| wrong(&name)),
    }
}

fn by_name(table: &'static str, item: &str) -> Option<Column> {
    let (name, size) = item.split_once(':').unwrap_or((item, "20"));
    let field = fields(table).find(|field| {
        field
            .names
            .split('|')
            .any(|own| own.eq_ignore_ascii_case(name.trim()))
    })?;
    let mut column = Column {
        field: Some(field),
        ..Column::default()
    };
    column.behind = column.sized(size).to_owned();
    Some(column)
}

fn by_letters(table: &'static str, text: &str) -> Result<Vec<Column>, String> {
    let mut parts = text.split('%');
    let mut all = vec![Column {
        behind: parts.next().unwrap_or_default().to_owned(),
        ..Column::default()
    }];
    for part in parts.filter(|part| !part.is_empty()) {
        let mut column = Column::default();
        let rest = column.sized(part);
        column.fits = rest.starts_with('#');
        let mut rest = rest.trim_start_matches('#').chars();
        let letter = String::from_iter(rest.next());
        column.field = Some(
            fields(table)
                .find(|field| field.letter == letter && letter != "-")
                .ok_or(letter)?,
        );
        rest.as_str().clone_into(&mut column.behind);
        all.push(column);
    }
    Ok(all)
}

/// The lines of a table. `value` gives what a row has under the name of a field.
pub(super) fn lay_out<R>(
    mut columns: Vec<Column>,
    rows: &[R],
    has_head: bool,
    value: impl Fn(&R, &str) -> String,
) -> String {
    let cell = |row: &R, field: Field| {
        field
            .fixed
            .map_or_else(|| super::plain(value(row, field.name)), str::to_owned)
    };
    for column in columns.iter_mut().filter(|column| column.fits) {
        let texts = column.field.iter().flat_map(|field| {
            rows.iter()
                .map(|row| cell(row, *field))
                .chain([field.title.to_owned()])
        });
        column.width = texts.map(|text| text.chars().count()).max().unwrap_or(0);
    }
    let mut out = String::new();
    if has_head {
        columns.iter().for_each(|column| {
            column.print(column.field.map_or("", |field| field.title), &mut out)
        });
        out.push('\n');
    }
    for row in rows {
        for column in &columns {
            column.print(
                &column
                    .field
                    .map(|field| cell(row, field))
                    .unwrap_or_default(),
                &mut out,
            );
        }
        out.push('\n');
    }
    out
}

/// The fields that `--sort` names, and whether each falls.
pub(super) fn sort_keys(table: &'static str, order: &str) -> Vec<(&'static str, bool)> {
    let key = |item: &str| {
        let name = item.trim_start_matches(['+', '-', '#']);
        let field = fields(table)
            .find(|field| field.letter == name || field.name.eq_ignore_ascii_case(name))?;
        Some((field.name, item.starts_with('-')))
    };
    let items = order.split(',').filter(|item| !item.starts_with('#'));
    items.filter_map(key).collect()
}

/// Sorts by the letters of `--sort`, keeping the order among equals. Digits count as numbers.
pub(super) fn sort<R>(
    rows: &mut Vec<R>,
    table: &'static str,
    order: &str,
    value: impl Fn(&R, &str) -> String,
) {
    // Each row is read once. Most fields have few values, and only those are compared.
    let keys = sort_keys(table, order);
    let mut rows_by_value = vec![BTreeMap::<String, Vec<usize>>::new(); keys.len()];
    for (index, row) in rows.iter().enumerate() {
        for ((name, _), alike) in keys.iter().zip(&mut rows_by_value) {
            alike.entry(value(row, name)).or_default().push(index);
        }
    }
    let mut sorted = Vec::from_iter(0..rows.len());
    let mut ranks = vec![0; rows.len()];
    // A radix sort, the last key first.
    for ((_, falls), alike) in keys.into_iter().zip(rows_by_value).rev() {
        let mut alike = Vec::from_iter(alike);
        alike.sort_by(|(a, _), (b, _)| {
            if falls {
                naturally(b, a)
            } else {
                naturally(a, b)
            }
        });
        for (rank, (_, indices)) in alike.iter_mut().enumerate() {
            indices.drain(..).for_each(|index| ranks[index] = rank);
        }
        sorted
            .drain(..)
            .for_each(|index| alike[ranks[index]].1.push(index));
        sorted.extend(alike.into_iter().flat_map(|(_, indices)| indices));
    }
    let mut unsorted = Vec::from_iter(rows.drain(..).map(Some));
    rows.extend(
        sorted
            .into_iter()
            .filter_map(|index| unsorted[index].take()),
    );
}

/// `n2` before `n10`.
pub(super) fn naturally(a: &str, b: &str) -> Ordering {
    fn pieces(text: &str) -> impl Iterator<Item = (usize, &[u8])> {
        let runs = text
            .as_bytes()
            .chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
        runs.map(|run| {
            if run[0].is_ascii_digit() {
                (run.len(), run)
            } else {
                (usize::MAX, run)
            }
        })
    }
    pieces(a).cmp(pieces(b))
}

/// A column of the accounting commands, whose tables have a width for the letter. A negative one is flush left.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sized(pub(super) Field, i32);

/// Reads `JobID%20,State`. Any beginning of a name will do.
pub(super) fn sized_columns(table: &'static str, list: &str) -> Result<Vec<Sized>, Refusal> {
    let of = |field: Field, width: Option<i32>| {
        Sized(
            field,
            width
                .or(field.letter.parse().ok())
                .unwrap_or(10)
                .clamp(-65_535, 65_535),
        )
    };
    let mut all = Vec::new();
    for item in list.split([',', ' ']).filter(|item| !item.is_empty()) {
        let (name, width) = item
            .split_once('%')
            .map_or((item, None), |(name, width)| (name, width.parse().ok()));
        let name = name.to_lowercase();
        if name == "all" {
            all.extend(fields(table).map(|field| of(field, width)));
            continue;
        }
        let having = |fits: &dyn Fn(&str) -> bool| {
            fields(table).find(|field| field.names.to_lowercase().split('|').any(fits))
        };
        let field = having(&|own| own == name).or_else(|| having(&|own| own.starts_with(&name)));
        all.push(of(
            field.ok_or_else(|| Refusal::new(format!("Invalid field requested: \"{item}\"")))?,
            width,
        ));
    }
    Ok(all)
}

/// The lines of such a table, as `--parsable`, `--parsable2`, `--delimiter` and `--noheader` want them.
pub(super) fn lay_out_sized<R>(
    columns: &[Sized],
    rows: &[R],
    options: &Options,
    value: impl Fn(&R, &str) -> String,
) -> String {
    let (parsable, between) = (
        options.last_of(&["parsable", "parsable2"]),
        options.get("delimiter").unwrap_or("|"),
    );
    let line = |text: &dyn Fn(Sized) -> String, more: &str| {
        let padded = |own: &Sized| {
            let (text, width) = (text(*own), own.1.unsigned_abs() as usize);
            let text = match text.chars().count() > width && width > 0 {
                true => text
                    .chars()
                    .take(width - more.len())
                    .chain(more.chars())
                    .collect(),
                false => text,
            };
            if own.1 < 0 {
                format!("{text:<width$} ")
            } else {
                format!("{text:>width$} ")
            }
        };
        let cells = || Vec::from_iter(columns.iter().map(|own| text(*own))).join(between);
        match parsable {
            Some(("parsable", _)) => cells() + between + "\n",
            Some(_) => cells() + "\n",
            None => columns.iter().map(padded).collect::<String>() + "\n",
        }
    };
    let mut out = String::new();
    if !options.has("noheader") {
        out += &line(&|own| own.0.title.replace('_', " "), "");
        if parsable.is_none() {
            out += &line(&|own| "-".repeat(own.1.unsigned_abs() as usize), "");
        }
    }
    for row in rows {
        out += &line(
            &|own| {
                own.0
                    .fixed
                    .map_or_else(|| super::plain(value(row, own.0.name)), str::to_owned)
            },
            "+",
        );
    }
    out
}

/// A text of `scontrol show` with each `{name}` filled in. A line with a `?` in front is left out if all of its values are empty.
pub(super) fn record(template: &str, is_one_line: bool, value: impl Fn(&str) -> String) -> String {
    let line = |text: &str| {
        let (mut parts, mut has_value) = (
            text.trim_start_matches('?').split('{'),
            !text.starts_with('?'),
        );
        let mut out = parts.next()?.to_owned();
        for (name, behind) in parts.filter_map(|part| part.split_once('}')) {
            let value = super::plain(value(name));
            has_value |= !value.is_empty();
            out += &(value + behind);
        }
        has_value.then_some(out)
    };
    let lines = Vec::from_iter(template.lines().filter_map(line));
    if is_one_line {
        lines.join(" ") + "\n"
    } else {
        lines.join("\n   ") + "\n\n"
    }
}
