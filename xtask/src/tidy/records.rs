//! The names by which the codec finds the records of 0.1.0 belong to the types that had them.
//!
//! `proto/codec/src/fixed.rs` looks a record up by the name that serde gives it. A type that loses its name would be read with
//! fields that old data does not have, and a new type that takes one would be cut short. The compiler sees neither, so
//! `proto/codec/released.txt` pins each name to the fields that its record began with.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context;
use syn::visit::Visit;
use syn::{Attribute, Fields, Ident, LitStr};

const PINS: &str = "proto/codec/released.txt";
const TABLE: &str = "proto/codec/src/fixed.rs";
/// Where the types are that the codec can be handed.
const ENCODED: &[&str] = &["proto", "raft", "scheduler", "node-agent"];

/// A struct, or a variant with named fields, that serde writes or reads.
struct Record {
    /// `Type` or `Type::Variant`, as serde tells it to the codec.
    name: String,
    fields: Vec<String>,
    /// `path:line`.
    place: String,
}

pub(super) fn check(root: &Path, files: &[PathBuf]) -> anyhow::Result<Vec<String>> {
    let read = |path: &Path| {
        std::fs::read_to_string(root.join(path))
            .with_context(|| format!("cannot read {}", path.display()))
    };
    let mut records = Vec::new();
    for file in files.iter().filter(|file| is_encoded(file)) {
        records.extend(records_in(file, &read(file)?));
    }
    let pins = read(Path::new(PINS))?;
    let mut faults = misnamed(&pins, &records);
    faults.extend(unpinned(&pins, &read(Path::new(TABLE))?));
    Ok(faults)
}

fn is_encoded(file: &Path) -> bool {
    ENCODED.iter().any(|directory| file.starts_with(directory))
        && file.iter().any(|part| part == "src")
        && file.extension().is_some_and(|extension| extension == "rs")
}

/// Fields by the name of their record.
fn parse_pins(text: &str) -> BTreeMap<&str, Vec<&str>> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let lines = lines.filter_map(|line| line.split_once(' '));
    lines
        .map(|(name, fields)| (name, fields.split(' ').collect()))
        .collect()
}

fn misnamed(pins: &str, records: &[Record]) -> Vec<String> {
    let mut faults = Vec::new();
    for (name, fields) in parse_pins(pins) {
        let is_pinned = |record: &&Record| record.fields.iter().take(fields.len()).eq(&fields);
        let named = records.iter().filter(|record| record.name == name);
        let (own, others): (Vec<_>, Vec<_>) = named.partition(is_pinned);
        if own.is_empty() {
            faults.push(format!(
                "{PINS}: no record `{name}` begins with {}; a renamed type or variant keeps its name with \
                 #[serde(rename = \"...\")], and a renamed field is renamed here",
                fields.join(", ")
            ));
        }
        faults.extend(others.iter().chain(own.iter().skip(1)).map(|record| {
            format!(
                "{}: the codec takes `{name}` for the record of 0.1.0 with that name; give this one another \
                 with #[serde(rename = \"...\")]",
                record.place
            )
        }));
    }
    faults
}

/// Whether the codec's table has the pinned names and numbers of fields, and no others.
fn unpinned(pins: &str, table: &str) -> Option<String> {
    let pinned = parse_pins(pins).into_iter().map(|(name, fields)| {
        let (name, variant) = name.split_once("::").unwrap_or((name, ""));
        format!("({name:?}, {variant:?}, {}),", fields.len())
    });
    let mut pinned: Vec<String> = pinned.collect();
    pinned.sort();
    let rows = table.lines().map(str::trim);
    let rows = rows.filter(|line| line.starts_with("(\""));
    (!rows.eq(&pinned))
        .then(|| format!("{TABLE}: differs from {PINS}; what 0.1.0 wrote never changes"))
}

fn records_in(file: &Path, text: &str) -> Vec<Record> {
    let mut walk = Walk {
        file,
        records: Vec::new(),
    };
    // A file that does not parse is reported by the rules for sources.
    if let Ok(parsed) = syn::parse_file(text) {
        walk.visit_file(&parsed);
    }
    walk.records
}

struct Walk<'a> {
    file: &'a Path,
    records: Vec<Record>,
}

impl Walk<'_> {
    fn note(&mut self, name: String, ident: &Ident, fields: &Fields) {
        if let Fields::Named(_) = fields {
            let written = fields.iter().filter(|field| !is_skipped(&field.attrs));
            let names = written.filter_map(|field| field.ident.as_ref());
            self.records.push(Record {
                name,
                fields: names.map(Ident::to_string).collect(),
                place: format!("{}:{}", self.file.display(), ident.span().start().line),
            });
        }
    }
}

impl Visit<'_> for Walk<'_> {
    fn visit_item_struct(&mut self, item: &syn::ItemStruct) {
        if derives_serde(&item.attrs) {
            let name = serde_name(&item.ident, &item.attrs);
            self.note(name, &item.ident, &item.fields);
        }
    }

    fn visit_item_enum(&mut self, item: &syn::ItemEnum) {
        if !derives_serde(&item.attrs) {
            return;
        }
        let name = serde_name(&item.ident, &item.attrs);
        let case = serde_setting(&item.attrs, "rename_all");
        for variant in &item.variants {
            let own = serde_setting(&variant.attrs, "rename").unwrap_or_else(|| match &case {
                // No name of 0.1.0 is in another case, so it is enough to know that this one is.
                Some(case) if case != "PascalCase" => format!("{} in {case}", variant.ident),
                _ => variant.ident.to_string(),
            });
            self.note(format!("{name}::{own}"), &variant.ident, &variant.fields);
        }
    }
}

fn arguments<'a>(
    attributes: &'a [Attribute],
    of: &'a str,
) -> impl Iterator<Item = &'a syn::MetaList> {
    let lists = attributes.iter().filter_map(|a| a.meta.require_list().ok());
    lists.filter(move |list| list.path.is_ident(of))
}

fn derives_serde(attributes: &[Attribute]) -> bool {
    arguments(attributes, "derive").any(|list| {
        let traits = list.tokens.to_string();
        traits.contains("Serialize") || traits.contains("Deserialize")
    })
}

fn is_skipped(attributes: &[Attribute]) -> bool {
    arguments(attributes, "serde").any(|list| list.tokens.to_string() == "skip")
}

fn serde_name(ident: &Ident, attributes: &[Attribute]) -> String {
    serde_setting(attributes, "rename").unwrap_or_else(|| ident.to_string())
}

/// The text of `#[serde(key = "text")]`.
fn serde_setting(attributes: &[Attribute], key: &str) -> Option<String> {
    arguments(attributes, "serde").find_map(|list| {
        let tokens = list.tokens.clone().into_iter();
        let value = tokens.skip_while(|token| token.to_string() != key).nth(2)?;
        Some(syn::parse2::<LitStr>(value.into()).ok()?.value())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PINNED: &str = "# a comment\nService since_ms faults\nReply::Hello version\n";
    const REPLY: &str = "#[derive(Serialize)] enum Reply { Done, Hello { version: u32 } }";
    const FIELDS: &str = "{ since_ms: u64, #[serde(skip)] derived: u8, faults: u32, later: bool }";

    fn faults(source: &str) -> Vec<String> {
        misnamed(PINNED, &records_in(Path::new("a.rs"), source))
    }

    #[test]
    fn a_type_may_grow_and_may_be_renamed_if_serde_keeps_its_name() {
        for head in [
            "struct Service",
            "#[serde(default, rename = \"Service\")] struct Uptime",
        ] {
            let source = format!("{REPLY} #[derive(Serialize)] {head} {FIELDS}");
            assert_eq!(faults(&source), [""; 0]);
        }
    }

    #[test]
    fn a_renamed_type_or_variant_is_found() {
        let service = format!("#[derive(Serialize)] struct Service {FIELDS}");
        for (source, name) in [
            (
                format!("{REPLY} {}", service.replace("Service", "Uptime")),
                "`Service`",
            ),
            (
                format!("{} {service}", REPLY.replace("Hello", "Greeting")),
                "`Reply::Hello`",
            ),
            (
                format!("#[serde(rename_all = \"snake_case\")] {REPLY} {service}"),
                "`Reply::Hello`",
            ),
        ] {
            let faults = faults(&source);
            assert!(faults.len() == 1 && faults[0].contains(name), "{faults:?}");
        }
    }

    #[test]
    fn a_new_type_with_a_pinned_name_is_found_beside_the_old_one_and_in_its_place() {
        let new = "\nmod web { #[derive(Deserialize)] struct Service { port: u16 } }";
        let old = format!("#[derive(Serialize)] struct Service {FIELDS}");
        let beside = faults(&format!("{REPLY} {old} {new}"));
        assert!(
            beside.len() == 1 && beside[0].starts_with("a.rs:2"),
            "{beside:?}"
        );
        assert_eq!(faults(&format!("{REPLY} {new}")).len(), 2);
        let unencoded = "mod web { struct Service { port: u16 } }";
        assert_eq!(faults(&format!("{REPLY} {old} {unencoded}")), [""; 0]);
    }

    #[test]
    fn a_changed_table_is_found() {
        let table = "    (\"Reply\", \"Hello\", 1),\n    (\"Service\", \"\", 2),\n";
        assert_eq!(unpinned(PINNED, table), None);
        assert!(unpinned(PINNED, &table.replace('2', "3")).is_some());
    }
}
