//! A job file as a generic document: TOML, YAML or JSON, with the lines that faults are told with.

use std::borrow::Cow;
use std::path::Path;

use berth_types::Fault;
use serde_json::{Map, Value};

use super::keys::{JOB, Kind};
use super::written::{TOML_DATE, Written};

/// Largest job file; a spec has to fit into one log entry, and free text is bounded far below this.
pub const MAX_FILE_BYTES: usize = 1 << 20;

/// In which language a job file is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// TOML.
    Toml,
    /// YAML; JSON is YAML too.
    Yaml,
}

impl Format {
    /// The format that a file's name promises; `None` for an unknown extension.
    pub fn of(path: &Path) -> Option<Self> {
        match path.extension()?.to_str()?.to_ascii_lowercase().as_str() {
            "toml" => Some(Format::Toml),
            "yaml" | "yml" | "json" => Some(Format::Yaml),
            _ => None,
        }
    }

    /// The format of a text without a name. What parses as TOML is TOML: YAML that does is the same document.
    pub fn guess(bytes: &[u8]) -> Self {
        let text = decode(bytes).unwrap_or_default();
        // A line that only TOML would have decides whose error message is of use.
        let is_toml = toml::from_str::<Map<String, Value>>(&text).is_ok()
            || text
                .lines()
                .any(|l| l.contains(" = ") || l.starts_with("[["));
        if is_toml { Format::Toml } else { Format::Yaml }
    }
}

/// A job file that was parsed, or the same made from a command line.
#[derive(Debug, Default)]
pub struct Document {
    pub(super) value: Value,
    written: Option<Written>,
    /// Paths that are not as written any more.
    changed: Vec<String>,
}

impl From<Value> for Document {
    fn from(value: Value) -> Self {
        Self {
            value,
            ..Self::default()
        }
    }
}

/// Parses a document of at most [`MAX_FILE_BYTES`].
///
/// # Errors
/// One fault that says where the text breaks the language's rules.
pub fn parse(bytes: &[u8], format: Format) -> Result<Document, Vec<Fault>> {
    let fault = |what: String, hint: &str| vec![Fault::new("job file", what, hint)];
    if bytes.len() > MAX_FILE_BYTES {
        return Err(fault(
            format!("{} bytes long", bytes.len()),
            "at most 1 MiB; put large data into files",
        ));
    }
    let text = decode(bytes).map_err(|what| fault(what, "save it as UTF-8"))?;
    let (mut value, written) = match format {
        Format::Toml => {
            let value = toml::from_str::<Value>(&text).map_err(|e| {
                let what = format!("no valid TOML: {}", e.to_string().trim_end());
                fault(what, toml_hint(&text))
            })?;
            (value, Written::of_toml(&text))
        }
        Format::Yaml => {
            let text = without_comments(&text);
            let value = yaml(&text).map_err(|e| {
                fault(
                    format!("no valid {}: {e}", language(&text)),
                    yaml_hint(&text),
                )
            })?;
            (value, Written::of_yaml(&text))
        }
    };
    if let Some(written) = &written {
        written.take_texts(&mut value, Kind::Table(JOB));
    }
    Ok(Document {
        value,
        written,
        changed: Vec::new(),
    })
}

/// By way of YAML's own value, which refuses keys that are given twice.
fn yaml(text: &str) -> Result<Value, String> {
    let mut value: serde_yaml_ng::Value =
        serde_yaml_ng::from_str(text).map_err(|e| e.to_string())?;
    value
        .apply_merge()
        .map_err(|e| format!("a merge key `<<` needs a table or a list of tables: {e}"))?;
    serde_json::to_value(value).map_err(|e| e.to_string())
}

/// The text with `\n` as line end. Editors and shells on Windows write `\r\n`, a byte order mark, and UTF-16.
fn decode(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let pairs = bytes[2..].chunks_exact(2);
        let whole = pairs.remainder().is_empty();
        let units: Vec<u16> = pairs.map(|pair| unit([pair[0], pair[1]])).collect();
        let text = String::from_utf16(&units).ok().filter(|_| whole);
        text.ok_or_else(|| "not UTF-8, and no valid UTF-16 either".to_owned())
    };
    let text = match bytes {
        [0xff, 0xfe, ..] => Cow::from(utf16(u16::from_le_bytes)?),
        [0xfe, 0xff, ..] => Cow::from(utf16(u16::from_be_bytes)?),
        _ => Cow::from(std::str::from_utf8(bytes).map_err(|e| format!("not UTF-8: {e}"))?),
    };
    let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
    Ok(text.replace("\r\n", "\n"))
}

/// JSON with its comments blanked out, so that lines and columns stay. Other YAML is left as it is.
fn without_comments(text: &str) -> Cow<'_, str> {
    let start = text.trim_start();
    if !["{", "//", "/*"].iter().any(|s| start.starts_with(s)) {
        return Cow::from(text);
    }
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
    Cow::from(out)
}

fn toml_hint(text: &str) -> &'static str {
    let ends = |word: &str| text.lines().any(|line| line.trim_end().ends_with(word));
    if text.contains(['\u{201c}', '\u{201d}']) {
        "write straight quotes: \""
    } else if ends("= True") || ends("= False") {
        "true and false are written in small letters"
    } else {
        ""
    }
}

/// What the writer of a text would call it: JSON is YAML, too.
fn language(text: &str) -> &'static str {
    match text.trim_start().starts_with('{') {
        true => "JSON",
        false => "YAML",
    }
}

fn yaml_hint(text: &str) -> &'static str {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut lines = text.lines();
    if lines.any(|line| line[..indent(line)].contains('\t')) {
        "indent with spaces instead of tabs"
    } else {
        ""
    }
}

impl Document {
    /// The same fault with the line of its field, if that is in the file.
    pub(super) fn located(&self, mut fault: Fault) -> Fault {
        let is_new = |path: &String| fault.field.starts_with(path.as_str());
        let written = self.written.as_ref();
        let written = written.filter(|_| !self.changed.iter().any(is_new));
        if let Some(line) = written.and_then(|written| written.line_of(&fault.field)) {
            fault.field = format!("line {line}: {}", fault.field);
        }
        fault
    }
}

/// Changes one key of a document: `groups.0.workers=8`. The value is read as TOML, and as text if it is none or a text is
/// wanted.
///
/// # Errors
/// A fault if the assignment has no `=` or its path leads through something that is no table or list.
pub fn set(document: &mut Document, assignment: &str) -> Result<(), Fault> {
    let Some((path, text)) = assignment.split_once('=') else {
        return Err(Fault::new(
            "--set",
            format!("`{assignment}` has no `=`"),
            "KEY=VALUE, such as groups.0.workers=8",
        ));
    };
    let mut place = &mut document.value;
    let mut kind = Some(Kind::Table(JOB));
    let mut rest = Some(path);
    let mut field = String::new();
    while let Some(path_left) = rest {
        let (part, left) = match (kind, path_left.split_once('.')) {
            // Names of labels have dots.
            (Some(Kind::Map), _) => (path_left.trim_matches('"'), None),
            (_, Some((part, left))) => (part, Some(left)),
            (_, None) => (path_left, None),
        };
        rest = left;
        kind = kind.and_then(|kind| kind_below(kind, part));
        let list_len = place.as_array().map(Vec::len);
        place = match (place, part.parse::<usize>()) {
            (Value::Array(list), Ok(index)) if Some(index) < list_len => {
                field.push_str(&format!("[{index}]"));
                &mut list[index]
            }
            (Value::Object(map), _) => {
                let dot = if field.is_empty() { "" } else { "." };
                field.push_str(&format!("{dot}{part}"));
                map.entry(part).or_insert_with(|| Value::Object(Map::new()))
            }
            _ => {
                return Err(Fault::new(
                    format!("--set {path}"),
                    format!("there is no `{part}`"),
                    "lists are counted from 0",
                ));
            }
        };
    }
    *place = value_of(text, kind);
    document.changed.push(field);
    Ok(())
}

/// What belongs into a part of a value of this kind.
fn kind_below(kind: Kind, part: &str) -> Option<Kind> {
    match kind {
        Kind::Table(keys) => Some(keys.iter().find(|key| key.name == part)?.kind),
        Kind::Tables(keys) => Some(Kind::Table(keys)),
        Kind::Map | Kind::Texts | Kind::Command => Some(Kind::Text),
        Kind::Parameters => Some(Kind::Texts),
        _ => None,
    }
}

/// The shell has taken the quotes away from what has to be a text.
fn value_of(text: &str, kind: Option<Kind>) -> Value {
    let as_it_stands = || Value::String(text.to_owned());
    let line = format!("v = {text}");
    let Some(mut value) = (toml::from_str::<Value>(&line).ok())
        .and_then(|mut document| document.get_mut("v").map(Value::take))
    else {
        return as_it_stands();
    };
    match kind {
        Some(Kind::Text | Kind::Path) if !value.is_string() => as_it_stands(),
        // `12:00:00` is a time of day in TOML.
        Some(Kind::Duration) if value.get(TOML_DATE).is_some() => as_it_stands(),
        Some(kind) => {
            if let Some(written) = Written::of_toml(&line) {
                written.take_texts_of_key("v", &mut value, kind);
            }
            value
        }
        None => value,
    }
}
