//! A job file as a generic document: TOML, YAML or JSON, with the lines that faults are told with.

use std::borrow::Cow;
use std::path::Path;

use berth_types::Fault;
use serde_json::{Map, Value};

use super::keys::{JOB, Kind};
use super::syntax;
use super::syntax_tree::{TOML_DATE, Written};

/// Largest job file: room for a workflow of 10,000 jobs with 1,600 bytes each.
pub const MAX_FILE_BYTES: usize = 16 << 20;

/// In which language a job file is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// TOML.
    Toml,
    /// YAML or JSON: what begins with `{` or a comment of JSON is read as JSON.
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

    /// The format of a text without a name, by its first line that says something: TOML begins with a table or with `key =`.
    pub fn guess(bytes: &[u8]) -> Self {
        let text = decode(bytes).unwrap_or_default();
        let mut lines = text.lines().map(str::trim);
        let Some(first) = lines.find(|line| !line.is_empty() && !line.starts_with('#')) else {
            return Format::Toml;
        };
        let unquoted = first.split(['"', '\'']).step_by(2);
        let sign = unquoted
            .flat_map(str::chars)
            .find(|c| "[=:{/#".contains(*c));
        match sign {
            Some('[' | '=') => Format::Toml,
            _ => Format::Yaml,
        }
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
/// One fault that says where the text breaks the language's rules, or the limits of nesting and aliases.
pub fn parse(bytes: &[u8], format: Format) -> Result<Document, Vec<Fault>> {
    let fault = |what: String, hint: &str| vec![Fault::new("job file", what, hint)];
    if bytes.len() > MAX_FILE_BYTES {
        return Err(fault(
            format!("more than {MAX_FILE_BYTES} bytes long"),
            "at most 16 MiB; put large data into files",
        ));
    }
    let text = decode(bytes).map_err(|what| fault(what, "save it as UTF-8"))?;
    let written = match format {
        Format::Toml => syntax::toml::parse(&text),
        Format::Yaml if syntax::json::begins(&text) => syntax::json::parse(&text),
        Format::Yaml => syntax::yaml::parse(&text),
    };
    let written = written.map_err(|refusal| vec![refusal.of_pasted(&text).into()])?;
    let mut value = written.to_value();
    written.take_texts(&mut value, Kind::Table(JOB));
    Ok(Document {
        value,
        written: Some(written),
        changed: Vec::new(),
    })
}

/// The text with `\n` as line end. Editors and shells on Windows write `\r\n`, a byte order mark, and UTF-16; old ones on a Mac `\r`.
///
/// # Errors
/// If it is neither UTF-8 nor UTF-16.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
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
    let line_end = if text.contains('\n') { "\r\n" } else { "\r" };
    Ok(text.replace(line_end, "\n"))
}

impl Document {
    /// True if it has the key at this path, such as `/restart/backoff`.
    pub fn has(&self, path: &str) -> bool {
        self.value.pointer(path).is_some()
    }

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
        Kind::Map | Kind::Texts | Kind::Sizes | Kind::Command => Some(Kind::Text),
        Kind::Parameters => Some(Kind::Texts),
        _ => None,
    }
}

/// The shell has taken the quotes away from what has to be a text.
fn value_of(text: &str, kind: Option<Kind>) -> Value {
    let as_it_stands = || Value::String(text.to_owned());
    let line = format!("v = {text}");
    // `[adam,sgd]` is a list in YAML.
    let is_list = matches!(kind, Some(Kind::Texts | Kind::Sizes))
        && text.starts_with('[')
        && text.ends_with(']');
    let as_yaml = || is_list.then(|| syntax::yaml::parse(&format!("v: {text}")).ok())?;
    let Some(written) = syntax::toml::parse(&line).ok().or_else(as_yaml) else {
        return as_it_stands();
    };
    let mut value = written.to_value()["v"].take();
    match kind {
        Some(Kind::Text | Kind::Path) if !value.is_string() => as_it_stands(),
        // `12:00:00` is a time of day in TOML.
        Some(Kind::Duration) if value.get(TOML_DATE).is_some() => as_it_stands(),
        Some(kind) => {
            written.take_texts_of_key("v", &mut value, kind);
            value
        }
        None => value,
    }
}
