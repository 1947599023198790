//! Both forms of `nvidia-smi -q` as a tree of names and values.

/// An XML element, or a line with the lines that are indented below it.
#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) name: String,
    pub(super) value: String,
    pub(super) children: Vec<Entry>,
}

impl Entry {
    /// The entries at these paths: names with `/` between them, alternatives with `|`.
    pub(super) fn all(&self, paths: &str) -> Vec<&Entry> {
        let below = |path: &str| {
            path.split('/').fold(vec![self], |entries, name| {
                let children = entries.into_iter().flat_map(|entry| &entry.children);
                children.filter(|child| child.name == name).collect()
            })
        };
        paths.split('|').flat_map(below).collect()
    }

    /// The first value at these paths that the driver has.
    pub(super) fn text(&self, paths: &str) -> Option<&str> {
        let mut values = self
            .all(paths)
            .into_iter()
            .map(|entry| entry.value.as_str());
        values.find(|value| !value.is_empty() && *value != "N/A")
    }

    /// The first number at these paths, without its unit: `16x`, `P0`, `71.27 W`.
    pub(super) fn number(&self, paths: &str) -> Option<f64> {
        self.all(paths).into_iter().find_map(Entry::own_number)
    }

    pub(super) fn own_number(&self) -> Option<f64> {
        let word = self.value.split_whitespace().next()?;
        word.trim_matches(['x', 'P']).parse().ok()
    }
}

pub(super) fn of_xml(text: &str) -> Result<Entry, String> {
    fn entry(node: roxmltree::Node) -> Entry {
        let elements = node.children().filter(roxmltree::Node::is_element);
        Entry {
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

/// Reads up to a line that starts with `#`, which is where collections of several outputs go on.
pub(super) fn of_text(text: &str) -> Entry {
    let lines = text
        .lines()
        .skip(1)
        .take_while(|line| !line.starts_with('#'));
    let mut lines = lines.filter(|line| !line.trim().is_empty()).peekable();
    Entry {
        children: indented(&mut lines, 0),
        ..Entry::default()
    }
}

fn indented<'a>(
    lines: &mut std::iter::Peekable<impl Iterator<Item = &'a str>>,
    least: usize,
) -> Vec<Entry> {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut entries = Vec::new();
    while let Some(line) = lines.next_if(|line| indent(line) >= least) {
        let (name, value) = match line.strip_prefix("GPU ") {
            Some(bus_id) => ("gpu", bus_id),
            None => line.split_once(" : ").unwrap_or((line, "")),
        };
        entries.push(Entry {
            name: name.trim().into(),
            value: value.trim().into(),
            children: indented(lines, indent(line) + 1),
        });
    }
    entries
}
