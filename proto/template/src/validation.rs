//! What is wrong with the placeholders of a job, and with what would result from them.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::{Element, Fault, JobId, JobSpec};

use crate::job::fill_with;
use crate::placeholder::{self, Placeholder, is_word};
use crate::shell::{Script, Uses, is_shell_text};
use crate::typos::{begins_with, folded, is_assigned, is_near};
use crate::values::{JOB_VARIABLES, MAX_FILLED_BYTES, Values};
use crate::{Filled, Instance};

/// Most parameters of an array.
const MAX_PARAMETERS: usize = 256;

/// The values of each parameter.
type Parameters<'a> = BTreeMap<&'a str, Vec<&'a str>>;

/// What a parameter means in a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    /// Any value will do.
    Text,
    /// The value becomes part of a path.
    Path,
    /// The key is the same for all elements.
    Shared,
}

/// Every fault of a job: [its own](JobSpec::faults), and those of its placeholders.
pub fn faults(spec: &JobSpec) -> Vec<Fault> {
    let mut faults = spec.faults();
    if let Some(fault) = url_fault("checkpoint.dir", &spec.checkpoint.dir) {
        faults.retain(|other| other.field != fault.field);
        faults.push(fault);
    }
    faults.extend(crate::resume::fault(spec));
    if faults.is_empty() && spec.groups.len() > 1 && spec.batch.is_none() {
        faults.extend(
            texts(spec)
                .iter()
                .filter_map(|(field, _, text)| crate::roles::unknown_variable(spec, field, text)),
        );
    }
    if !faults.is_empty() || spec.batch.is_some() || is_plain(spec) {
        return faults;
    }
    let parameters = parameters(spec, &mut faults);
    if !faults.is_empty() {
        return faults;
    }
    let names: Vec<_> = parameters
        .keys()
        .map(|name| (*name, folded(name)))
        .collect();
    for (field, used, text) in texts(spec) {
        let mut seen = BTreeSet::new();
        let found = placeholder::all(text).into_iter();
        let mut found = found.filter(|found| seen.insert(found.written));
        let wrong = found.find_map(|found| match parameters.get(found.name) {
            Some(values) => misused(found, (used, text), values),
            None if used == Use::Shared || field == "checkpoint.complete" => None,
            None => misspelt(found, text, &names, spec),
        });
        faults.extend(wrong.map(|(what, hint)| Fault::new(field, what, hint)));
    }
    faults.extend(shared_checkpoints(spec));
    faults.extend(shared_input(spec));
    faults.extend(as_code(spec, &parameters));
    if faults.is_empty() {
        result_faults(spec, &parameters, &mut faults);
    }
    faults
}

/// Refuses a URL where a directory belongs: it would become a local folder such as `s3:`.
pub fn url_fault(field: &str, path: &str) -> Option<Fault> {
    let (scheme, _) = path.split_once("://")?;
    let hint = match field.ends_with("checkpoint.dir") {
        true => {
            "mount the bucket on all nodes, as with JuiceFS or rclone, and give that path; or drop the key, so that \
         Berth copies checkpoints between nodes, and upload the result at the end of the command"
        }
        false => "give a path on the nodes",
    };
    // The rest may hold credentials.
    (!scheme.contains('/')).then(|| {
        Fault::new(
            field,
            format!("`{}://…` is a URL", scheme.escape_debug()),
            hint,
        )
    })
}

/// True for most jobs: they run as they were written.
fn is_plain(spec: &JobSpec) -> bool {
    let has_some = |text: &str| text.contains(['{', '$']);
    spec.array.is_none()
        && spec.launcher.is_none()
        && !spec.has_roles()
        && spec.setup.is_none()
        && !has_some(&spec.work_dir)
        && !has_some(&spec.checkpoint.dir)
        && !words(spec).any(|text| text.contains('$') && is_word(text))
}

/// Arguments, and values of `env`.
fn words(spec: &JobSpec) -> impl Iterator<Item = &String> {
    let commands = spec.groups.iter().flat_map(|group| &group.command);
    commands.chain(spec.env.values())
}

/// True if masters before cluster version 15 would run it wrongly: they know `{NAME}` in commands, and nothing else.
pub fn needs_filling(spec: &JobSpec) -> bool {
    let parameters = parameters(spec, &mut Vec::new());
    let is_new = |field: &str, found: &Placeholder<'_>| {
        let is_parameter = parameters.contains_key(found.name);
        match field.ends_with(".command") {
            true => is_parameter && found.written.starts_with("${"),
            false => is_parameter || (found.has_dollar() && JOB_VARIABLES.contains(&found.name)),
        }
    };
    let has_new = |(field, _, text): &(String, Use, &str)| {
        let mut found = placeholder::all(text).into_iter();
        found.any(|found| is_new(field, &found))
    };
    !is_plain(spec) && texts(spec).iter().any(has_new)
}

fn parameters<'a>(spec: &'a JobSpec, faults: &mut Vec<Fault>) -> Parameters<'a> {
    let mut all = Parameters::new();
    for axis in spec.array.iter().flat_map(|array| &array.axes) {
        for (column, name) in axis.names.iter().enumerate() {
            let values = axis.rows.iter().filter_map(|row| row.get(column));
            let values: Vec<&str> = values.map(String::as_str).collect();
            let field = format!("parameters.{}", name.escape_debug());
            if values.iter().any(|value| value.contains('\0')) {
                faults.push(Fault::new(
                    field,
                    "a value contains a NUL byte",
                    "remove it",
                ));
            } else if all.insert(name, values).is_some() {
                faults.push(Fault::new(field, "is given twice", "name it once"));
            }
        }
    }
    if all.len() > MAX_PARAMETERS {
        let (what, hint) = (
            format!("{} of them", all.len()),
            format!("at most {MAX_PARAMETERS}"),
        );
        faults.push(Fault::new("parameters", what, hint));
    }
    all
}

/// Every text in which somebody might write a placeholder, with its field.
fn texts(spec: &JobSpec) -> Vec<(String, Use, &str)> {
    let mut texts: Vec<(String, Use, &str)> = Vec::new();
    let mut add = |field: &str, used, text| texts.push((field.to_owned(), used, text));
    add("name", Use::Text, &spec.name);
    add("queue", Use::Shared, &spec.queue);
    add("work_dir", Use::Path, &spec.work_dir);
    add("checkpoint.dir", Use::Path, &spec.checkpoint.dir);
    if let Some(watch) = &spec.checkpoint.watch {
        add("checkpoint.watch", Use::Path, &watch.pattern);
        add("checkpoint.complete", Use::Path, &watch.complete);
    }
    for (index, group) in spec.groups.iter().enumerate() {
        for argument in &group.command {
            add(&format!("groups[{index}].command"), Use::Text, argument);
        }
        for (name, value) in group.env() {
            add(&format!("groups[{index}].env.{name}"), Use::Text, value);
        }
        for model in &group.resources.gpu_types {
            add(
                &format!("groups[{index}].resources.gpu_types"),
                Use::Shared,
                model,
            );
        }
        for label in group.node_labels.values() {
            add(&format!("groups[{index}].node_labels"), Use::Shared, label);
        }
    }
    for (name, value) in &spec.env {
        add(&format!("env.{name}"), Use::Text, value);
    }
    for (name, value) in &spec.labels {
        add(&format!("labels.{name}"), Use::Text, value);
    }
    if let Some(setup) = &spec.setup {
        add("output", Use::Path, &setup.output);
        add("error", Use::Path, &setup.error);
        for pattern in &setup.download {
            add("download", Use::Path, pattern);
        }
        for (name, source) in &setup.datasets {
            add(&format!("datasets.{name}"), Use::Path, source);
        }
        if let Some(upload) = &setup.upload {
            add("upload", Use::Shared, &upload.directory);
        }
        if let Some(image) = &setup.image {
            add("image", Use::Shared, &image.source);
            for path in image.mounts.iter().flat_map(|m| [&m.source, &m.target]) {
                add("mounts", Use::Shared, path);
            }
        }
    }
    texts
}

/// What is wrong with a parameter in this place, and what would be right.
fn misused(
    found: Placeholder<'_>,
    (used, text): (Use, &str),
    values: &[&str],
) -> Option<(String, String)> {
    let Placeholder { name, written } = found;
    if used == Use::Shared {
        let what = format!("has `{written}`, and is the same for all elements of an array");
        return Some((what, "write a job for each value, in `jobs`".to_owned()));
    }
    if text.contains(&format!("{{{{{name}}}}}")) {
        let what = format!("has `{{{{{name}}}}}`, which would leave braces around the value");
        return Some((what, format!("write `{{{name}}}`")));
    }
    let is_odd = |value: &&&str| used == Use::Path && value.contains(char::is_control);
    let odd = values.iter().find(is_odd)?.escape_debug();
    let what = format!("`{written}` is `{odd}` for an element, which belongs in no path");
    Some((what, "use $BERTH_ARRAY_INDEX here".to_owned()))
}

fn misspelt(
    found: Placeholder<'_>,
    text: &str,
    names: &[(&str, String)],
    spec: &JobSpec,
) -> Option<(String, String)> {
    let written = folded(found.name);
    let near = (names.iter()).find(|(_, name)| is_near(found, &written, name));
    let is_longer = |(name, _): &&(&str, String)| begins_with(found, name, text);
    let (near, _) = near.or_else(|| names.iter().find(is_longer))?;
    let mut secrets = spec.setup.iter().flat_map(|setup| setup.secret_names());
    let mut of_roles = spec.groups.iter().flat_map(berth_types::GroupSpec::env);
    let is_set = spec.env.contains_key(found.name)
        || of_roles.any(|(name, _)| name == found.name)
        || secrets.any(|name| name == found.name);
    let name = found.name.split(':').next().unwrap_or_default();
    if (found.has_dollar() && is_set) || is_assigned(text, name) {
        return None;
    }
    let what = format!("`{}` is no parameter", found.written.escape_debug());
    let hint = format!("did you mean `{{{near}}}`? If not, give the parameter another name");
    Some((what, hint))
}

/// Standard input and a terminal are one caller's, and go to one task.
fn shared_input(spec: &JobSpec) -> Option<Fault> {
    let origin = spec.origin.as_ref().filter(|_| spec.array.is_some())?;
    (origin.input.is_some() || origin.terminal.is_some()).then(|| {
        let what = "the elements of an array cannot share standard input or a terminal";
        Fault::new("array", what, "let them read a file")
    })
}

/// The elements of an array must not find each other's checkpoints.
fn shared_checkpoints(spec: &JobSpec) -> Option<Fault> {
    let (array, watch) = (spec.array.as_ref()?, spec.checkpoint.watch.as_ref()?);
    let is_relative = !watch.pattern.starts_with(['/', '~']);
    let has_upload = spec.setup.iter().any(|setup| setup.upload.is_some());
    let mut found = placeholder::all(&watch.pattern);
    if is_relative {
        found.extend(placeholder::all(&spec.work_dir));
    }
    let of_env = |found: &Placeholder<'_>| spec.env.get(found.name);
    let of_env: Vec<&String> = found.iter().filter_map(of_env).collect();
    for text in of_env {
        let is_filled = |found: &Placeholder<'_>| {
            let is_berths = found.name.starts_with("BERTH_") || found.name.starts_with("SLURM_");
            !is_berths || (is_word(text) && JOB_VARIABLES.contains(&found.name))
        };
        found.extend(placeholder::all(text).into_iter().filter(is_filled));
    }
    let has = |name: &str| found.iter().any(|found| found.name == name);
    let of_element = [
        "BERTH_ARRAY_INDEX",
        "SLURM_ARRAY_TASK_ID",
        "BERTH_JOB_ID",
        "SLURM_JOB_ID",
        "SLURM_JOBID",
        "BERTH_TASK_DIR",
        "BERTH_CHECKPOINT_DIR",
    ];
    let tells_apart = |axis: &berth_types::Axis| {
        let columns: Vec<bool> = axis.names.iter().map(|name| has(name)).collect();
        let named = |row: &'_ Vec<String>| -> Vec<String> {
            let named = row.iter().zip(&columns).filter(|(_, is_named)| **is_named);
            named.map(|(value, _)| value.clone()).collect()
        };
        axis.rows.iter().map(named).collect::<BTreeSet<_>>().len() == axis.rows.len()
    };
    let is_own = array.len() == 1
        || (has_upload && is_relative)
        || of_element.into_iter().any(has)
        || (!array.axes.is_empty() && array.axes.iter().all(tells_apart));
    (!is_own).then(|| {
        let what = "the elements of the array would take each other's checkpoints";
        let hint = "give each its own place, such as \"out/$BERTH_ARRAY_INDEX/checkpoint-*\"";
        Fault::new("checkpoint.watch", what, hint)
    })
}

/// Judges the largest element that there could be, and the beginnings of paths and programs for all.
fn result_faults(spec: &JobSpec, parameters: &Parameters<'_>, faults: &mut Vec<Fault>) {
    // Quoting takes up to four bytes more for each character that is no letter.
    let weight =
        |value: &&&str| value.len() + 4 * value.matches(|c: char| !c.is_alphanumeric()).count();
    let largest = |(name, values): (&&str, &Vec<&str>)| {
        let value = values.iter().max_by_key(weight).copied();
        ((*name).to_owned(), value.unwrap_or_default().to_owned())
    };
    let largest = parameters.iter().map(largest).collect();
    let instance = instance(spec, &largest);
    let values = Values::new(spec, instance);
    let filled = fill_with(spec, instance, &values);
    let bytes = values.used().max(size(&filled));
    if bytes > MAX_FILLED_BYTES {
        let field = if parameters.is_empty() {
            "command"
        } else {
            "parameters"
        };
        let what = format!("commands, env and paths take {bytes} bytes once they are filled in");
        let hint = format!("at most {MAX_FILLED_BYTES}; put large values into files");
        return faults.push(Fault::new(field, what, hint));
    }
    let leading =
        |text: &str| Placeholder::leading(text).and_then(|found| parameters.get(found.name));
    let directories = [
        ("work_dir", &spec.work_dir, &filled.work_dir),
        (
            "checkpoint.dir",
            &spec.checkpoint.dir,
            &filled.checkpoint_dir,
        ),
    ];
    let sources = spec.setup.iter().zip(&filled.setup);
    let sources =
        sources.flat_map(|(own, filled)| own.datasets.values().zip(filled.datasets.values()));
    let sources = sources.map(|(text, filled)| ("datasets", text, filled));
    for (field, text, filled) in directories.into_iter().chain(sources) {
        let is_url = |path: &str| {
            field == "datasets" && path.starts_with(char::is_alphabetic) && path.contains("://")
        };
        let starts = leading(text).into_iter().flatten().copied();
        let mut starts = starts.chain([filled.as_str()]);
        if let Some(path) =
            starts.find(|path| !text.is_empty() && !path.starts_with('/') && !is_url(path))
        {
            let what = format!("`{}` is not absolute", path.escape_debug());
            faults.push(
                url_fault(field, path).unwrap_or_else(|| Fault::new(field, what, "start with `/`")),
            );
        }
    }
    for (index, group) in spec.groups.iter().enumerate() {
        let program = group.command.first().map_or("", String::as_str);
        let is_whole = Placeholder::leading(program).is_some_and(|found| found.written == program);
        if is_whole && leading(program).is_some_and(|values| values.contains(&"")) {
            let what = format!("`{program}` is empty for an element");
            faults.push(Fault::new(
                format!("groups[{index}].command"),
                what,
                "name a program",
            ));
        }
    }
}

/// A job of the spec, with numbers as long as they get.
fn instance<'a>(spec: &JobSpec, parameters: &'a BTreeMap<String, String>) -> Instance<'a> {
    let (id, index) = (JobId(u64::MAX), u32::MAX);
    Instance {
        id,
        element: spec.array.as_ref().map(|_| Element { array: id, index }),
        parameters,
    }
}

/// Bytes of what one task is given, at most.
fn size(filled: &Filled) -> usize {
    let command =
        |command: &std::sync::Arc<[String]>| command.iter().map(String::len).sum::<usize>();
    let env = filled
        .env
        .iter()
        .chain(filled.role_envs.iter().flatten())
        .map(|(name, value)| name.len() + value.len());
    filled.commands.iter().map(command).max().unwrap_or(0)
        + env.sum::<usize>()
        + filled.work_dir.len()
        + filled.checkpoint_dir.len()
}

/// How the texts of shells in a job's commands use its parameters.
fn uses(spec: &JobSpec, parameters: &Parameters<'_>) -> Uses {
    let empty = parameters
        .keys()
        .map(|name| ((*name).to_owned(), String::new()));
    let empty = empty.collect();
    let values = Values::new(spec, instance(spec, &empty));
    let mut script = Script::new(&values);
    for command in spec.groups.iter().map(|group| &group.command) {
        for (index, text) in command.iter().enumerate() {
            if is_shell_text(command[..index].iter().rev().map(String::as_str)) {
                script.fill(text);
            }
        }
    }
    script.uses
}

/// What one shell has expanded, the next one reads as code, and no quotes help against that.
fn as_code(spec: &JobSpec, parameters: &Parameters<'_>) -> Option<Fault> {
    let is_code = |value: &&&str| !value.split(' ').all(is_word) || value.contains(['$', '*', '#']);
    uses(spec, parameters)
        .expanded_for_shell
        .iter()
        .find_map(|name| {
            let value = parameters.get(name.as_str())?.iter().find(is_code)?;
            let what = format!(
                "{name} stands in a here-document for a shell, which would read {value:?} as code"
            );
            Some(Fault::new(
                "command",
                what,
                "quote the document's word, as in <<'END'",
            ))
        })
}

/// A parameter and one of its values that looks like several options or like none, and that a shell's text gets as one argument.
pub fn unsplit(spec: &JobSpec) -> Option<(&str, &str)> {
    let parameters = parameters(spec, &mut Vec::new());
    let uses = uses(spec, &parameters);
    let is_option = |value: &&str| value.starts_with('-') || value.contains('=');
    let mut unquoted =
        (uses.unquoted.iter()).filter_map(|name| parameters.get_key_value(name.as_str()));
    unquoted.find_map(|(name, values)| {
        let is_odd = |value: &&&str| match value.is_empty() {
            true => values.iter().any(is_option),
            false => value.contains(' ') && (is_option(value) || value.contains(" -")),
        };
        Some((*name, *values.iter().find(is_odd)?))
    })
}
