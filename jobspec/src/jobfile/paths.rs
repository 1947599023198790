//! `~` and `$NAME`, which mean the same in every key that has a path.
//!
//! A name is a parameter, a variable that Berth gives the whole job, one of `env`, or one of the submitter's, in this order. The
//! first two stay as they are written, for the leader to fill.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;

use berth_config::suggest;
use berth_template::placeholder::{self, Placeholder, is_identifier, is_path};
use berth_template::{JOB_VARIABLES, MAX_FILLED_BYTES, is_shell_text};
use berth_types::job::MAX_TEXT_BYTES;
use berth_types::{ArraySpec, Fault, GroupSpec};

use super::Submitter;
use super::scheduling::is_set_by_berth;

/// Variables of `env` that refer to each other are followed so far.
const MAX_DEPTH: usize = 8;

/// Whether the elements of an array may differ in a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// The leader fills it for each job.
    Job,
    /// It is needed before there is a job.
    Submission,
}

/// What the paths of one job may name.
pub(super) struct Paths<'a> {
    submitter: &'a Submitter<'a>,
    env: &'a BTreeMap<String, String>,
    array: Option<&'a ArraySpec>,
    /// Bytes that were put in. Past the limit no more are: the job is too large by then.
    used: Cell<usize>,
}

impl<'a> Paths<'a> {
    pub(super) fn new(
        submitter: &'a Submitter<'a>,
        env: &'a BTreeMap<String, String>,
        array: Option<&'a ArraySpec>,
    ) -> Self {
        let used = Cell::new(0);
        Self {
            submitter,
            env,
            array,
            used,
        }
    }

    fn parameters(&self) -> impl Iterator<Item = &'a String> {
        let axes = self.array.into_iter().flat_map(|array| &array.axes);
        axes.flat_map(|axis| &axis.names)
    }

    /// True for what has a value only once there is a job.
    fn is_for_later(&self, name: &str) -> bool {
        is_set_by_berth(name) || self.parameters().any(|own| own == name)
    }

    /// The value of `$name` in the variable `within` of `env`, or in another key.
    fn variable(&self, name: &str, within: &str, depth: usize) -> Option<String> {
        let is_for_later = self.is_for_later(name);
        let value = match self.env.get(name).filter(|_| name != within) {
            _ if self.used.get() > MAX_FILLED_BYTES => String::new(),
            Some(value) if depth < MAX_DEPTH && !is_for_later => self.loose(value, name, depth + 1),
            None if !is_for_later => (self.submitter.variable)(name)?,
            _ => return None,
        };
        self.used.set(self.used.get() + value.len() + 1);
        Some(value)
    }

    fn home(&self) -> Option<String> {
        (self.submitter.variable)("HOME").filter(|home| !home.is_empty())
    }

    /// The value of `$NAME`, `${NAME}` or `${NAME:-DEFAULT}`.
    fn value(&self, found: Placeholder<'_>, within: &str, depth: usize) -> Option<String> {
        let Some((name, default)) = found.name.split_once(":-") else {
            return self.variable(found.name, within, depth);
        };
        if self.is_for_later(name) {
            return None;
        }
        let value = self.variable(name, within, depth).filter(|v| !v.is_empty());
        Some(value.unwrap_or_else(|| self.loose(default, within, depth + 1)))
    }

    /// A text that may be a path, or a list of them. What is not known stays: the program may read it.
    fn loose(&self, text: &str, within: &str, depth: usize) -> String {
        if !text.contains(['~', '$']) || text.len() > MAX_TEXT_BYTES {
            return text.to_owned();
        }
        let is_path = is_path(text);
        // One word of `env` may be made of others, such as `run-${MODEL}`.
        let is_word = !within.is_empty() && !text.contains(char::is_whitespace);
        let mut text = text.to_owned();
        if let Some(home) = self.home().filter(|_| is_path) {
            text = format!(":{text}")
                .replace(":~/", &format!(":{home}/"))
                .split_off(1);
        }
        placeholder::replace(&text, |found| {
            let is_own = is_word && found.name != within && self.env.contains_key(found.name);
            let found = Some(found).filter(|found| found.has_dollar() && (is_path || is_own))?;
            self.value(found, within, depth)
        })
    }

    /// The variables of the file.
    pub(super) fn env(&self, own: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let variable = |(name, text): (&String, &String)| (name.clone(), self.loose(text, name, 0));
        own.iter().map(variable).collect()
    }

    /// A role's variables. In its own value, as in `PATH = "/opt/bin:$PATH"`, a name means the job's variable if there is one.
    pub(super) fn role_env(&self, role: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let inherit = |(name, text): (&String, &String)| {
            let is_inherited = |found: &Placeholder<'_>| {
                found.has_dollar() && found.name == name && self.env.contains_key(name)
            };
            (
                name.clone(),
                placeholder::replace(text, |found| {
                    is_inherited(&found).then(|| self.variable(name, "", 0))?
                }),
            )
        };
        let role: BTreeMap<String, String> = role.iter().map(inherit).collect();
        let all = self.env.clone().into_iter().chain(role.clone()).collect();
        self.with_env(&all, |paths| paths.env(&role))
    }

    /// Reads texts with other variables, within the same limit on bytes.
    pub(super) fn with_env<T>(
        &self,
        env: &BTreeMap<String, String>,
        read: impl FnOnce(&Paths<'_>) -> T,
    ) -> T {
        let paths = Paths {
            submitter: self.submitter,
            env,
            array: self.array,
            used: self.used.clone(),
        };
        let result = read(&paths);
        self.used.set(paths.used.get());
        result
    }

    /// Arguments that no shell has read or will read.
    pub(super) fn arguments(&self, group: &mut GroupSpec) {
        for index in 0..group.command.len() {
            if is_shell_text(group.command[..index].iter().rev().map(String::as_str)) {
                continue;
            }
            let text = &group.command[index];
            let option = text.find('=').filter(|at| !text[..*at].contains('/'));
            let (option, path) = text.split_at(option.map_or(0, |at| at + 1));
            group.command[index] = option.to_owned() + &self.loose(path, "", 0);
        }
    }

    /// A path in which every name must be known. `$$` is a dollar sign.
    pub(super) fn expand(
        &self,
        (field, scope): (&str, Scope),
        text: &str,
        faults: &mut Vec<Fault>,
    ) -> String {
        let (first, _) = text.split_once('/').unwrap_or((text, ""));
        let mut wrong = None;
        let (home, rest) = match self.home() {
            Some(home) if first == "~" => (home, &text[1..]),
            _ if first == "~" || (first.starts_with('~') && first != text) => {
                let what = format!("the directory of `{}` is not known", first.escape_debug());
                wrong = Some((what, "write the whole path".to_owned()));
                (String::new(), text)
            }
            _ => (String::new(), text),
        };
        let mut piece = |piece: &str| {
            placeholder::replace(piece, |found| {
                let is_parameter = self.parameters().any(|own| own == found.name);
                let is_of_job = scope == Scope::Job && self.is_job_variable(found.name);
                if !found.has_dollar() || is_parameter || is_of_job {
                    return None;
                }
                let value = self.value(found, "", 0);
                let value = value.filter(|value| !value.is_empty() || found.name.contains(":-"));
                if value.is_none() && wrong.is_none() {
                    wrong = Some(self.unknown(found));
                }
                value
            })
        };
        let pieces: Vec<String> = rest.split("$$").map(&mut piece).collect();
        let wrong = wrong.or_else(|| self.taken_dollar(rest).filter(|_| scope == Scope::Job));
        faults.extend(wrong.map(|(what, hint)| Fault::new(field, what, hint)));
        home + &pieces.join("$")
    }

    /// The leader gets one dollar sign for two, and would fill in what it knows behind it.
    fn taken_dollar(&self, path: &str) -> Option<(String, String)> {
        let signs = path.match_indices("$$");
        let mut found = signs.filter_map(|(at, _)| Placeholder::leading(&path[at + 1..]));
        let is_known = |name: &str| {
            let is_parameter = self.parameters().any(|own| own == name);
            is_parameter || self.env.contains_key(name) || self.is_job_variable(name)
        };
        let written = found.find(|found| is_known(found.name))?.written;
        let what = format!("`${written}` would be read as `{written}`");
        Some((what, "choose a path without the dollar sign".to_owned()))
    }

    fn is_job_variable(&self, name: &str) -> bool {
        JOB_VARIABLES.contains(&name) && (self.array.is_some() || !name.contains("ARRAY"))
    }

    fn unknown(&self, found: Placeholder<'_>) -> (String, String) {
        let written = found.written.escape_debug();
        let names = self.parameters().chain(self.env.keys());
        let (what, hint) = match nearest(found.name, names.map(String::as_str)) {
            _ if self.used.get() > MAX_FILLED_BYTES => {
                ("makes the path too long", "put large values into files".into())
            }
            _ if !is_identifier(found.name) => ("is more than a name", "write $NAME, ${NAME} or, unless it is a parameter, ${NAME:-DEFAULT}".into()),
            _ if is_set_by_berth(found.name) => (
                "has no value here",
                "paths of a job may have $BERTH_JOB_ID, and those of an array $BERTH_ARRAY_INDEX; `output` has %t for the rank".into(),
            ),
            Some(near) if near != found.name => ("is not set", format!("did you mean `${near}`?")),
            _ => (
                "is not set, or empty",
                "set it before you submit, or in `env`; write $$ for a dollar sign".into(),
            ),
        };
        (format!("`{written}` {what}"), hint)
    }

    /// The same, from the job file's directory on. One spelling for each path, so that jobs share what it names.
    pub(super) fn absolute(
        &self,
        key: (&str, Scope),
        text: &str,
        faults: &mut Vec<Fault>,
    ) -> String {
        let path = self.expand(key, text, faults);
        faults.extend(berth_template::url_fault(key.0, &path));
        match self.begins_absolute(&path) {
            true => path,
            false => self.joined(&path),
        }
    }

    /// A path that is expanded already.
    pub(super) fn joined(&self, path: &str) -> String {
        let path = self.submitter.directory.join(path);
        PathBuf::from_iter(path.components()).display().to_string()
    }

    /// True if it begins with a parameter that has an absolute path or a URL among its values.
    pub(super) fn begins_absolute(&self, path: &str) -> bool {
        let Some(found) = Placeholder::leading(path) else {
            return false;
        };
        let mut axes = self.array.into_iter().flat_map(|array| &array.axes);
        axes.any(|axis| {
            let column = axis.names.iter().position(|name| name == found.name);
            let mut values = axis.rows.iter().filter_map(|row| row.get(column?));
            values.any(|value| value.starts_with('/') || value.contains("://"))
        })
    }
}
