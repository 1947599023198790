//! The site file: queues, teams and QOS as TOML. [`parse`] reads exactly what [`write()`] has written.
//!
//! Each key is declared once, as a field of an [`Entry`], for files, flags, JSON and [`changes`].

mod field;
mod keys;
mod output;
mod units;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use berth_config::{Document, Located, Section};
use berth_types::team::EVERYBODY;
use berth_types::{Fault, SiteConfig, Team};
use serde_json::Value;
use toml::de::DeValue;

pub use keys::Entry;
pub use output::{Change, changes, flag_text, write};
pub use units::amounts_value;

/// Errors that are printed.
const MAX_SHOWN: usize = 100;

/// All errors of a file, by line. Line 0 stands for an unknown one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Errors(pub Vec<Located>);

impl Errors {
    /// Points out no-break spaces in the lines that have errors, since nobody can see them.
    fn of(text: &str, mut errors: Vec<Located>) -> Self {
        let pasted = (1..)
            .zip(text.lines())
            .filter(|(_, line)| line.contains('\u{a0}'));
        let pasted: BTreeSet<u64> = pasted.map(|(number, _)| number).collect();
        for error in errors
            .iter_mut()
            .filter(|error| pasted.contains(&error.line))
        {
            error.fault.hint = format!(
                "replace the no-break spaces (U+00A0) in this line with plain ones; {}",
                error.fault.hint
            );
        }
        Self(errors)
    }
}

impl fmt::Display for Errors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&berth_types::units::counted(self.0.len(), "error"))?;
        if self.0.len() > MAX_SHOWN {
            write!(f, ", of which these are the first")?;
        }
        self.0
            .iter()
            .take(MAX_SHOWN)
            .try_for_each(|Located { line, fault }| match line {
                0 => write!(f, "\n  {fault}"),
                _ => write!(f, "\n  line {line}: {fault}"),
            })
    }
}

impl std::error::Error for Errors {}

/// Reads and validates a complete configuration.
///
/// # Errors
/// Everything that is wrong with it.
pub fn parse(text: &str) -> Result<SiteConfig, Errors> {
    overlay(text, &SiteConfig::default()).map(|(config, _)| config)
}

/// Reads a file whose entries replace those of `base`. Also returns the paths of the entries that only `base` has.
///
/// # Errors
/// Everything that is wrong with the file or with the result.
pub fn overlay(text: &str, base: &SiteConfig) -> Result<(SiteConfig, Vec<String>), Errors> {
    let document = Document::parse(text).map_err(|error| {
        let before = text.bytes().take(error.span().map_or(0, |span| span.start));
        let line = 1 + before.filter(|byte| *byte == b'\n').count() as u64;
        let hint = "put strings in quotes, and keys such as \"gpus:h100\", too";
        let hint = if error.message().contains("duplicate") {
            "keep one"
        } else {
            hint
        };
        let fault = Fault::new("not valid TOML", error.message(), hint);
        Errors::of(text, vec![Located { line, fault }])
    })?;
    let (mut config, mut lines) = (SiteConfig::default(), Lines::default());
    let read = document.read(|top| {
        config = lines.site(top);
        Some(())
    });
    let mut errors = read.err().unwrap_or_default();
    let mut kept = keep("queues", &mut config.queues, &base.queues);
    kept.extend(keep("teams", &mut config.teams, &base.teams));
    kept.extend(keep("qos", &mut config.qos, &base.qos));
    let mut defaults = base.default_teams.clone();
    drop_stale_defaults(&mut defaults, &config.teams);
    kept.extend(keep("default_teams", &mut config.default_teams, &defaults));
    errors.extend(config.deduplicate().err().map(|fault| lines.locate(fault)));
    errors.extend(config.faults().into_iter().map(|fault| lines.locate(fault)));
    errors.sort_by_key(|error| error.line);
    match errors.is_empty() {
        true => Ok((config, kept)),
        false => Err(Errors::of(text, errors)),
    }
}

/// Removes the default teams of users who can no longer be members of them.
pub fn drop_stale_defaults(
    defaults: &mut BTreeMap<String, String>,
    teams: &BTreeMap<String, Team>,
) {
    let mut members = BTreeSet::new();
    for (name, team) in teams {
        let by_group = team.groups.first().map(|_| EVERYBODY);
        let users = team.members.iter().map(String::as_str).chain(by_group);
        members.extend(users.map(|user| (name.as_str(), user)));
    }
    defaults.retain(|user, team| {
        [user.as_str(), EVERYBODY]
            .iter()
            .any(|user| members.contains(&(team.as_str(), *user)))
    });
}

fn keep<T: Clone>(
    kind: &str,
    listed: &mut BTreeMap<String, T>,
    base: &BTreeMap<String, T>,
) -> Vec<String> {
    let mut paths = Vec::new();
    for (name, entry) in base {
        listed.entry(name.clone()).or_insert_with(|| {
            paths.push(format!("{kind}.{name}"));
            entry.clone()
        });
    }
    paths
}

/// The line of each table and key that was read, by path.
#[derive(Default)]
struct Lines(BTreeMap<String, u64>);

impl Lines {
    fn site(&mut self, top: &mut Section<'_>) -> SiteConfig {
        let mut config = SiteConfig {
            queues: self.entries(top, "queues"),
            qos: self.entries(top, "qos"),
            ..SiteConfig::default()
        };
        for (name, mut section) in top.named_tables("teams") {
            let mut team: Team = self.entry(&mut section);
            team.overrides = self.entries(&mut section, "overrides");
            config.teams.insert(name, team);
        }
        config.default_teams = top.named_texts("default_teams");
        config
    }

    fn entries<E: Entry>(
        &mut self,
        parent: &mut Section<'_>,
        key: &'static str,
    ) -> BTreeMap<String, E> {
        let sections = parent.named_tables(key).into_iter();
        sections
            .map(|(name, mut section)| (name, self.entry(&mut section)))
            .collect()
    }

    fn entry<E: Entry>(&mut self, section: &mut Section<'_>) -> E {
        let mut entry = E::default();
        self.0.insert(section.path().to_owned(), section.line());
        for (key, field) in entry.fields() {
            if let Some((line, value)) = section.value(key) {
                self.0.insert(format!("{}.{key}", section.path()), line);
                section.checked(key, field.read(&as_texts(&value)));
            }
        }
        entry
    }

    fn locate(&self, fault: Fault) -> Located {
        let mut paths = std::iter::successors(Some(fault.field.as_str()), |path| {
            Some(path.rsplit_once('.')?.0)
        });
        let line = paths
            .find_map(|path| self.0.get(path).copied())
            .unwrap_or(0);
        Located { line, fault }
    }
}

/// Scalars become strings, as flags have them, so that no number is rounded.
fn as_texts(value: &DeValue<'_>) -> Value {
    match value {
        DeValue::String(text) => text.as_ref().into(),
        DeValue::Integer(number) => number.to_string().into(),
        DeValue::Float(number) => number.as_str().into(),
        DeValue::Boolean(flag) => flag.to_string().into(),
        DeValue::Datetime(date) => date.to_string().into(),
        DeValue::Array(items) => items.iter().map(|item| as_texts(item.get_ref())).collect(),
        DeValue::Table(table) => (table.iter())
            .map(|(key, value)| (key.get_ref().to_string(), as_texts(value.get_ref())))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_deduplicated_and_bounded() {
        let with_members = |distinct: usize| {
            let names = (0..=berth_types::site::MAX_LIST_NAMES)
                .map(|number| format!("u{},", number % distinct));
            parse(&format!(
                "[teams.a]\nmembers = '{}'",
                String::from_iter(names)
            ))
        };
        assert_eq!(with_members(2).unwrap().teams["a"].members, ["u0", "u1"]);
        let error = with_members(usize::MAX).unwrap_err().to_string();
        assert!(
            error.contains("line 2: teams.a.members: too many"),
            "{error}"
        );
    }

    #[test]
    fn errors_name_no_break_spaces() {
        for line in [
            "weight\u{a0}= 2",
            "\u{a0}weight = 2",
            "weight =\u{a0}2",
            "parent = 'a\u{a0}'",
        ] {
            let error = parse(&format!("[teams.a]\n[teams.b]\n{line}"))
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("line 3") && error.contains("U+00A0"),
                "{error}"
            );
        }
    }
}
