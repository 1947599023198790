//! The JSON Schema of job files, made from the same tables that the reader uses.

use serde_json::{Map, Value, json};

use super::keys::{self, Key, Kind};

/// Numbers with units, or a time as Slurm writes it.
const DURATION_PATTERN: &str =
    "^\\s*((\\d+(\\.\\d+)?\\s*[A-Za-z]+,?\\s*)+|\\d+-\\d+(:\\d+){0,2}|\\d+:\\d+:\\d+|0)\\s*$";
/// A number with a unit of memory.
const MEMORY_PATTERN: &str =
    "^\\s*(\\d+(\\.\\d+)?\\s*([kKmMgGtT]?[bB]|[kKmMgGtT]([iI][bB]?)?)|0)\\s*$";

/// The schema as a document.
pub fn document() -> Value {
    let mut schema = table(keys::JOB);
    let short: Vec<&str> = keys::SHORT.iter().map(|k| k.name).collect();
    let beside_groups: Vec<Value> = short.iter().map(|k| json!({ "required": [k] })).collect();
    // These keys only hold what others refer to.
    schema["patternProperties"] = json!({ "^(x-|\\.)": true });
    schema["$schema"] = "https://json-schema.org/draft/2020-12/schema".into();
    schema["title"] = "Berth job file".into();
    schema["oneOf"] = json!([
        { "required": ["groups"], "not": { "anyOf": beside_groups } },
        { "required": ["command"], "not": { "anyOf": [{ "required": ["groups"] }, { "required": ["jobs"] }] } },
        { "required": ["jobs"] },
        // Some launchers serve until the job is cancelled.
        { "required": ["launcher"], "not": { "anyOf": [{ "required": ["command"] }, { "required": ["groups"] }, { "required": ["jobs"] }] } },
    ]);
    schema["if"] = json!({ "not": { "required": ["launcher"] } });
    schema["then"] = json!({ "properties": { "groups": { "items": { "anyOf": [{ "required": ["command"] }, { "required": ["launcher"] }] } } } });
    schema
}

/// The schema as it is published.
pub fn text() -> String {
    let mut text = serde_json::to_string_pretty(&document()).unwrap_or_default();
    text.push('\n');
    text
}

fn table(keys: &[Key]) -> Value {
    let properties: Map<String, Value> = keys
        .iter()
        .map(|key| (key.name.to_owned(), property(key)))
        .collect();
    json!({
        "type": "object",
        "additionalProperties": false,
        "properties": properties,
    })
}

fn property(key: &Key) -> Value {
    let mut schema = value(key.kind);
    let description = if key.default.is_empty() {
        format!("{}.", key.doc)
    } else {
        format!("{}. Default: {}.", key.doc, key.default)
    };
    schema["description"] = without_links(&description).into();
    schema
}

/// `[text](target)` becomes `text`: an editor cannot follow links into the manual.
fn without_links(markdown: &str) -> String {
    let (mut text, mut rest) = (String::new(), markdown);
    while let Some((head, tail)) = rest.split_once("](")
        && let Some((before, label)) = head.rsplit_once('[')
        && let Some((_, after)) = tail.split_once(')')
    {
        text.extend([before, label]);
        rest = after;
    }
    text + rest
}

fn value(kind: Kind) -> Value {
    match kind {
        Kind::Text => json!({ "type": "string", "minLength": 1 }),
        Kind::Path => json!({ "type": "string", "minLength": 1 }),
        Kind::Integer { min, max } => {
            json!({ "type": "integer", "minimum": min, "maximum": max })
        }
        Kind::Flag => json!({ "type": "boolean" }),
        Kind::Duration => {
            json!({ "type": "string", "pattern": DURATION_PATTERN, "examples": ["90s", "1h 30m"] })
        }
        Kind::Memory => {
            json!({ "type": "string", "pattern": MEMORY_PATTERN, "examples": ["256MiB", "16GiB"] })
        }
        Kind::Amount { max } => json!({ "type": "number", "minimum": 0, "maximum": max }),
        Kind::Choice(words) => json!({ "enum": words }),
        Kind::Command => json!({ "oneOf": [
            { "type": "string", "minLength": 1 },
            { "type": "array", "minItems": 1, "items": { "type": "string" } },
        ] }),
        Kind::Sizes => {
            json!({ "type": "array", "minItems": 1, "items": { "type": "integer", "minimum": 1 } })
        }
        Kind::Texts => json!({ "type": ["array", "string"], "items": { "type": "string" } }),
        Kind::Map => {
            let plain = json!({ "type": ["string", "number", "boolean"] });
            json!({ "type": "object", "additionalProperties": plain })
        }
        Kind::Table(keys) => table(keys),
        Kind::Range => {
            json!({ "type": ["integer", "string"], "minimum": 0, "examples": [2, "0-8"] })
        }
        Kind::Check(keys) => {
            json!({ "oneOf": [{ "type": "string", "pattern": "^(/|port$)" }, table(keys)] })
        }
        Kind::Parameters => json!({ "type": ["object", "array"] }),
        Kind::Jobs => json!({ "type": "object", "additionalProperties": { "type": "object" } }),
        Kind::Tables(keys) => json!({ "type": "array", "minItems": 1, "items": table(keys) }),
    }
}
