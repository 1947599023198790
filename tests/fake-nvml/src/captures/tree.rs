//! Parses the XML and text formats of `nvidia-smi -q` into a tree of names and values.

/// An XML element, or a line with the lines that are indented below it.
#[derive(Debug, Default)]
pub(super) struct SmiEntry {
    pub(super) name: String,
    pub(super) value: String,
    pub(super) children: Vec<SmiEntry>,
}

impl SmiEntry {
    /// Returns the entries at `paths`, in which `/` separates names and `|` separates alternatives.
    pub(super) fn find_all(&self, paths: &str) -> Vec<&SmiEntry> {
        let resolve = |path: &str| {
            path.split('/').fold(vec![self], |entries, name| {
                let children = entries.into_iter().flat_map(|entry| &entry.children);
                children.filter(|child| child.name == name).collect()
            })
        };
        paths.split('|').flat_map(resolve).collect()
    }

    /// Returns the first value at `paths` that is neither empty nor `N/A`.
    pub(super) fn text(&self, paths: &str) -> Option<&str> {
        self.find_all(paths)
            .into_iter()
            .map(|entry| entry.value.as_str())
            .find(|value| !value.is_empty() && *value != "N/A")
    }

    /// Returns the first number at `paths`, stripping units as in `16x`, `P0` or `71.27 W`.
    pub(super) fn number(&self, paths: &str) -> Option<f64> {
        self.find_all(paths)
            .into_iter()
            .find_map(SmiEntry::numeric_value)
    }

    pub(super) fn numeric_value(&self) -> Option<f64> {
        let word = self.value.split_whitespace().next()?;
        word.trim_matches(['x', 'P']).parse().ok()
    }
}

pub(super) fn parse_xml(text: &str) -> Result<SmiEntry, String> {
    fn entry(node: roxmltree::Node) -> SmiEntry {
        let elements = node.children().filter(roxmltree::Node::is_element);
        SmiEntry {
            name: node.tag_name().name().into(),
            value: node.text().unwrap_or_default().trim().into(),
            children: elements.map(entry).collect(),
        }
    }
    let options = roxmltree::ParsingOptions {
        allow_dtd: true,
        ..roxmltree::ParsingOptions::default()
    };
    let document = roxmltree::Document::parse_with_options(text, options);
    Ok(entry(document.map_err(|e| e.to_string())?.root_element()))
}

/// Parses what follows the `==NVSMI LOG==` banner, skipping the rest of that line. Stops at a line that starts with
/// `#`, which begins the next output in a combined capture.
pub(super) fn parse_text(text: &str) -> SmiEntry {
    let mut lines = text
        .lines()
        .skip(1)
        .take_while(|line| !line.starts_with('#'))
        .filter(|line| !line.trim().is_empty())
        .peekable();
    SmiEntry {
        children: parse_indented(&mut lines, 0),
        ..SmiEntry::default()
    }
}

fn parse_indented<'a>(
    lines: &mut std::iter::Peekable<impl Iterator<Item = &'a str>>,
    min_indent: usize,
) -> Vec<SmiEntry> {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut entries = Vec::new();
    while let Some(line) = lines.next_if(|line| indent(line) >= min_indent) {
        let (name, value) = match line.strip_prefix("GPU ") {
            // Give a GPU's heading the name that it has in XML.
            Some(bus_id) => ("gpu", bus_id),
            None => line.split_once(" : ").unwrap_or((line, "")),
        };
        entries.push(SmiEntry {
            name: name.trim().into(),
            value: value.trim().into(),
            children: parse_indented(lines, indent(line) + 1),
        });
    }
    entries
}
