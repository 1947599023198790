//! Splits `sacct` output into fields: at any separator, as `--delimiter`, spreadsheets and other tools write it, or by
//! column width, as `sacct` prints it without `-P`.

use std::borrow::Cow;
use std::ops::Range;

use super::RowError;
use super::columns::{SacctColumns, is_common_column};
use crate::input::{InputError, InputLocation};

/// A line with this many known column names is a header.
const MIN_HEADER_NAMES: usize = 3;

#[derive(Debug, PartialEq)]
enum FieldSeparator {
    /// A literal separator. Fields that contain it are quoted.
    Text(String),
    /// Any number of spaces.
    Spaces,
    /// Each field has a fixed byte range.
    FixedWidth(Vec<Range<usize>>),
}

/// The columns of a table and their separator.
#[derive(Debug)]
pub(super) struct SacctLayout {
    pub(super) columns: SacctColumns,
    separator: FieldSeparator,
}

impl SacctLayout {
    /// Returns `None` if the line is not a header, and an error if a required column is missing.
    pub(super) fn from_header(
        line: &str,
        location: &InputLocation,
    ) -> Result<Option<Self>, InputError> {
        // In concatenated exports, a byte order mark can precede any header.
        let line = line.trim_start_matches('\u{feff}');
        let Some(separator) = detect_separator(line) else {
            return Ok(None);
        };
        let names = split(line, &separator).into_iter().map(Cow::into_owned);
        let columns = SacctColumns::from_header(names.collect(), location)?;
        Ok(Some(Self { columns, separator }))
    }

    /// Takes the widths of the columns from a line of dashes, if there are no other separators.
    pub(super) fn read_widths(&mut self, line: &str) {
        if matches!(self.separator, FieldSeparator::Text(_)) || !line.trim().contains('-') {
            return;
        }
        let ranges: Vec<Range<usize>> = find_runs(line, |c| c == '-').collect();
        if ranges.len() == self.columns.names.len() {
            self.separator = FieldSeparator::FixedWidth(ranges);
        }
    }

    /// Passes a line's fields to `parse`. If there are too many, tries each free-text column as the one that contains
    /// the separator.
    pub(super) fn parse_line<T>(
        &self,
        line: &str,
        mut parse: impl FnMut(&[Cow<'_, str>]) -> Result<T, RowError>,
    ) -> Result<T, RowError> {
        let expected = self.columns.names.len();
        let mut fields = split(line, &self.separator);
        // Trailing separators add empty fields, which carry nothing.
        if fields.len() > expected && fields[expected..].iter().all(|field| field.is_empty()) {
            fields.truncate(expected);
        }
        if fields.len() == expected {
            return parse(&fields);
        }

        let error = self.field_count_error(fields.len());
        let FieldSeparator::Text(separator) = &self.separator else {
            // A state may be `CANCELLED by 1000`.
            let joined = merge_surplus(&fields, self.columns.state, expected, " ");
            return joined.map_or(Err(error), |fields| parse(&fields));
        };
        // Try the fields as split, then with quotes taken as text, then with unquoted resource lists rejoined.
        let unquoted: Vec<Cow<'_, str>> = line
            .split(separator.as_str())
            .map(|field| field.trim().into())
            .collect();
        let rejoined = separator.contains(',').then(|| rejoin_lists(&unquoted));
        for fields in [Some(fields), Some(unquoted), rejoined].iter().flatten() {
            if fields.len() == expected
                && let Ok(parsed) = parse(fields)
            {
                return Ok(parsed);
            }
            for index in self.columns.unused() {
                if let Some(joined) = merge_surplus(fields, index, expected, separator)
                    && let Ok(parsed) = parse(&joined)
                {
                    return Ok(parsed);
                }
            }
        }
        Err(error)
    }

    /// True for the row of a step, such as `123.batch`, even if the rest is unreadable.
    pub(super) fn is_step(&self, line: &str) -> bool {
        // Ids may contain `_` for array elements and `+` for heterogeneous jobs.
        let id = line.trim_start_matches([' ', '"']);
        let suffix = id.trim_start_matches(|c: char| c.is_ascii_digit() || "_+".contains(c));
        let has_number = suffix.len() < id.len();
        self.columns.id == 0 && has_number && suffix.starts_with('.')
    }

    fn field_count_error(&self, found: usize) -> RowError {
        let names = &self.columns.names;
        let hint = match names.get(found) {
            Some(missing) => format!("the row ends before column `{missing}`"),
            None => "a field contains the separator: leave JobName out of -o, or choose another --delimiter".to_owned(),
        };
        RowError {
            column: None,
            message: format!("{found} fields where {} are expected", names.len()),
            hint: hint.into(),
            is_short: found < names.len(),
        }
    }
}

/// The byte ranges of the maximal runs of characters that satisfy `is_part`.
fn find_runs(line: &str, is_part: impl Fn(char) -> bool) -> impl Iterator<Item = Range<usize>> {
    let mut start = None;
    // The added line feed ends a run that reaches the end of the line.
    let chars = line.char_indices().chain([(line.len(), '\n')]);
    chars.filter_map(move |(index, c)| match (start, is_part(c)) {
        (None, true) => {
            start = Some(index);
            None
        }
        (Some(from), false) => {
            start = None;
            Some(from..index)
        }
        _ => None,
    })
}

/// Finds a header's separator; `None` if the line has too few known names.
fn detect_separator(line: &str) -> Option<FieldSeparator> {
    let mut name_count = 0;
    // The text between the first two adjacent known names.
    let mut between = None;
    let mut previous_end: Option<usize> = None;
    for word in find_runs(line, |c| c.is_alphanumeric() || c == '_') {
        if !is_common_column(&line[word.clone()]) {
            previous_end = None;
            continue;
        }
        name_count += 1;
        if between.is_none()
            && let Some(end) = previous_end
        {
            between = Some(&line[end..word.start]);
        }
        previous_end = Some(word.end);
    }
    if name_count < MIN_HEADER_NAMES {
        return None;
    }
    Some(match between?.trim_matches([' ', '"']) {
        "" => FieldSeparator::Spaces,
        text => FieldSeparator::Text(text.to_owned()),
    })
}

fn split<'l>(line: &'l str, separator: &FieldSeparator) -> Vec<Cow<'l, str>> {
    match separator {
        FieldSeparator::Text(text) => split_at_text(line, text),
        FieldSeparator::Spaces => line.split_ascii_whitespace().map(Cow::from).collect(),
        FieldSeparator::FixedWidth(ranges) => {
            let field = |range: &Range<usize>| {
                let end = range.end.min(line.len());
                line.get(range.start.min(end)..end)
                    .map(|field| field.trim().into())
            };
            ranges.iter().map_while(field).collect()
        }
    }
}

fn split_at_text<'l>(line: &'l str, separator: &str) -> Vec<Cow<'l, str>> {
    let mut fields = Vec::new();
    let mut rest = Some(line);
    while let Some(line) = rest {
        let (field, next) = match split_quoted(line, separator) {
            Some(found) => found,
            None => match line.split_once(separator) {
                Some((field, next)) => (field.trim().into(), Some(next)),
                None => (line.trim().into(), None),
            },
        };
        fields.push(field);
        rest = next;
    }
    fields
}

/// Splits off a leading quoted field, and returns it with the text after the next separator. Returns `None` if the
/// field is unquoted, or its quotes do not close at a separator and so are part of the text.
fn split_quoted<'l>(line: &'l str, separator: &str) -> Option<(Cow<'l, str>, Option<&'l str>)> {
    let inside = line.trim_start_matches(' ').strip_prefix('"')?;
    let mut from = 0;
    loop {
        let index = from + inside[from..].find('"')?;
        let after = &inside[index + 1..];
        // A doubled quote stands for a literal one.
        if after.starts_with('"') {
            from = index + 2;
            continue;
        }
        let text = inside[..index].trim();
        let text = if text.contains("\"\"") {
            text.replace("\"\"", "\"").into()
        } else {
            text.into()
        };
        let after = after.trim_start_matches(' ');
        return match after.strip_prefix(separator) {
            Some(next) => Some((text, Some(next))),
            None => after.is_empty().then_some((text, None)),
        };
    }
}

/// Merges the surplus fields into the one at `index`; `None` if there is no surplus.
fn merge_surplus<'l>(
    fields: &[Cow<'l, str>],
    index: usize,
    expected: usize,
    separator: &str,
) -> Option<Vec<Cow<'l, str>>> {
    if fields.len() <= expected {
        return None;
    }
    let surplus = fields.len() - expected;
    let text = fields.get(index..=index + surplus)?.join(separator);
    let before = fields[..index].iter().cloned();
    let after = fields[index + surplus + 1..].iter().cloned();
    Some(before.chain([text.into()]).chain(after).collect())
}

/// Rejoins lists such as `cpu=4,node=1` that were split at commas. A repeated name starts a new list.
fn rejoin_lists<'l>(fields: &[Cow<'l, str>]) -> Vec<Cow<'l, str>> {
    let mut joined: Vec<Cow<'l, str>> = Vec::new();
    // The names in the list that is being rejoined; empty outside a list.
    let mut names: Vec<&str> = Vec::new();
    for field in fields {
        let name = field.split_once('=').map(|(name, _)| name);
        match (name, joined.last_mut()) {
            (Some(name), Some(list)) if !names.is_empty() && !names.contains(&name) => {
                let list = list.to_mut();
                list.push(',');
                list.push_str(field);
                names.push(name);
            }
            (name, _) => {
                joined.push(field.clone());
                names = name.into_iter().collect();
            }
        }
    }
    joined
}
