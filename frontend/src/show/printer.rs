//! Where answers go, and in which form.

use std::io::{IsTerminal, Write};
use std::sync::{Mutex, PoisonError};

use comfy_table::{CellAlignment, Table, presets};
use serde_json::Value;

use crate::console::{may_colour, printable};
use crate::failure::Failure;

/// Of a stream of CSV.
static COLUMNS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// How to write an answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// A table for people.
    #[default]
    Table,
    /// A table with more columns.
    Wide,
    /// JSON with stable keys.
    Json,
    /// YAML with the same keys as the JSON.
    Yaml,
    /// Ids or names only, one per line.
    Name,
    /// The keys of the JSON as columns, for a spreadsheet.
    Csv,
}

/// An answer in every form that it has.
pub struct View {
    /// For people.
    pub text: String,
    /// For scripts.
    pub value: Value,
    /// Ids or names, one per line.
    pub names: Vec<String>,
}

/// Where answers go, and how.
#[derive(Clone, Copy, Debug)]
pub struct Screen {
    /// The form.
    pub format: Format,
    /// Tables start with a line of headings.
    pub heading: bool,
    /// Escape sequences for colours may be used on standard output.
    pub colour: bool,
}

impl Screen {
    /// A screen with colours if standard output is a terminal and `NO_COLOR` is not set.
    pub fn new(format: Format, heading: bool) -> Self {
        Self {
            format,
            heading,
            colour: may_colour(std::io::stdout().is_terminal()),
        }
    }

    /// True for the formats that people read.
    pub fn for_people(&self) -> bool {
        matches!(self.format, Format::Table | Format::Wide)
    }

    /// True if there is room for more columns.
    pub fn wide(&self) -> bool {
        self.format == Format::Wide
    }

    /// Writes an answer to standard output.
    pub fn print(&self, view: &View) -> Result<(), Failure> {
        let mut out = std::io::stdout().lock();
        out.write_all(self.render(view).as_bytes())?;
        out.flush()?;
        Ok(())
    }

    /// Writes one value of a stream: a line of JSON, a YAML document, or a line for people.
    pub fn print_item(&self, view: &View) -> Result<(), Failure> {
        let text = match self.format {
            Format::Json => format!("{}\n", view.value),
            Format::Yaml => format!("---\n{}", self.render(view)),
            Format::Csv => {
                let mut columns = COLUMNS.lock().unwrap_or_else(PoisonError::into_inner);
                super::csv::render(&view.value, self.heading, &mut columns)
            }
            _ => self.render(view),
        };
        let mut out = std::io::stdout().lock();
        out.write_all(text.as_bytes())?;
        out.flush()?;
        Ok(())
    }

    /// Writes an answer that is one of many (`again`), or the only one.
    pub fn print_item_or_page(&self, view: &View, again: bool) -> Result<(), Failure> {
        if again {
            self.print_item(view)
        } else {
            self.print(view)
        }
    }

    /// Writes a sentence for people; scripts get `value` instead.
    pub fn say(&self, sentence: &str, value: Value, name: &str) -> Result<(), Failure> {
        self.print(&View {
            text: format!("{sentence}\n"),
            value,
            names: vec![name.to_owned()],
        })
    }

    pub(super) fn render(&self, view: &View) -> String {
        match self.format {
            Format::Table | Format::Wide => view.text.clone(),
            Format::Json => format!("{:#}\n", view.value),
            Format::Yaml => berth_job::yaml::to_string(&view.value),
            Format::Csv => super::csv::render(&view.value, self.heading, &mut Vec::new()),
            Format::Name => view.names.iter().map(|n| format!("{n}\n")).collect(),
        }
    }

    /// Rows below headings, in columns two spaces apart. `right` names the columns that are aligned to the right.
    pub fn table(
        &self,
        headings: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
        right: &[&str],
    ) -> String {
        self.table_of(headings, &mut rows.into_iter(), right)
    }

    fn table_of(
        &self,
        headings: &[&str],
        rows: &mut dyn Iterator<Item = Vec<String>>,
        right: &[&str],
    ) -> String {
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        if self.heading {
            table.set_header(headings.iter().map(|heading| printable(heading)));
        }
        for row in rows {
            table.add_row(row.into_iter().map(|cell| printable(&cell)));
        }
        table.discover_columns();
        for (index, heading) in headings.iter().enumerate() {
            if let Some(column) = table.column_mut(index) {
                column.set_padding((0, 2));
                if right.contains(heading) {
                    column.set_cell_alignment(CellAlignment::Right);
                }
            }
        }
        let mut text = String::new();
        for (index, line) in table.lines().enumerate() {
            let line = line.trim_end();
            if index == 0 && self.heading && self.colour {
                text.push_str(&format!("\x1b[1m{line}\x1b[0m\n"));
            } else {
                text.push_str(line);
                text.push('\n');
            }
        }
        text
    }
}

/// Lines of `name: value`, aligned.
pub fn facts(facts: &[(&str, String)]) -> String {
    let width = facts.iter().map(|(name, _)| name.len()).max().unwrap_or(0) + 1;
    facts
        .iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| format!("{:width$} {}\n", format!("{name}:"), printable(value)))
        .collect()
}
