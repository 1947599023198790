//! The styles of all tables.

use std::fmt::Display;

use comfy_table::Table;
use comfy_table::presets::{ASCII_MARKDOWN, UTF8_BORDERS_ONLY};

pub(crate) fn terminal_table() -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_BORDERS_ONLY);
    table
}

/// A Markdown table with aligned columns, which is also readable in a terminal.
pub(crate) fn aligned_table(headings: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(ASCII_MARKDOWN);
    table.set_header(headings.to_vec());
    table
}

/// The first two lines of a Markdown table without alignment, whose rows can be printed as they are measured.
pub(crate) fn markdown_header(headings: &[&str]) -> String {
    let line = headings.join(" | ");
    let rule = " --- |".repeat(headings.len());
    format!("| {} |\n|{rule}\n", line.trim_end())
}

pub(crate) fn markdown_row(cells: &[impl Display]) -> String {
    let cells: Vec<String> = cells.iter().map(ToString::to_string).collect();
    format!("| {} |\n", cells.join(" | "))
}
