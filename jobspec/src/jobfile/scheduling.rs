//! Reads the keys for dependencies, start rules, arrays, task settings, signals and node constraints.

use berth_types::hostlist::{self, HostlistError};
use berth_types::job::MAX_ITEMS;
use berth_types::{
    ArraySpec, DependencyKind, GpuBinding, IndexRanges, NamedDependency, ParameterAxis, StartRules,
    TaskRules, TimeLimitSignal, TopologyScope, UnmetDependencyAction, ValidationError,
};
use serde_json::{Map, Value};

use super::SubmitterContext;
use super::begin::read_begin;
use super::reader::{KeyReader, truncate};
use super::units;

/// Reads `after`, without yet distinguishing job IDs from names.
pub(super) fn read_after(
    table: &KeyReader<'_>,
    errors: &mut Vec<ValidationError>,
) -> Vec<NamedDependency> {
    let mut after = Vec::new();
    for text in table.strings("after", errors).unwrap_or_default() {
        match parse_dependency(&text) {
            Ok(dependency) => after.push(dependency),
            Err((message, hint)) => errors.push(table.error("after", message, hint)),
        }
    }
    after
}

/// Parses `JOB` or `JOB:CONDITION`.
///
/// # Errors
/// Returns a message and a hint if the condition is unknown.
pub fn parse_dependency(text: &str) -> Result<NamedDependency, (String, String)> {
    // Job names may contain colons, but conditions do not.
    let (job, condition) = text.rsplit_once(':').unwrap_or((text, "ok"));
    let Some(when) = parse_condition(condition) else {
        let condition = condition.escape_debug();
        let message = format!("`{condition}` is not a dependency condition");
        let names = DependencyKind::ALL.map(|(name, _)| name).join(", ");
        return Err((message, format!("one of {names}")));
    };
    Ok(NamedDependency {
        name: job.trim().to_owned(),
        when,
    })
}

/// Accepts both Berth's and Slurm's names for a condition.
fn parse_condition(text: &str) -> Option<DependencyKind> {
    match text.trim().to_ascii_lowercase().as_str() {
        "afterok" => Some(DependencyKind::Ok),
        "afterany" => Some(DependencyKind::Any),
        "afternotok" => Some(DependencyKind::Failed),
        "after" => Some(DependencyKind::Started),
        "aftercorr" => Some(DependencyKind::Each),
        name => find_by_name(&DependencyKind::ALL, name),
    }
}

fn find_by_name<T: Copy>(entries: &[(&str, T)], name: &str) -> Option<T> {
    let (_, value) = entries.iter().find(|(candidate, _)| *candidate == name)?;
    Some(*value)
}

pub(super) fn read_start_rules(
    table: &KeyReader<'_>,
    submitter: &SubmitterContext<'_>,
    errors: &mut Vec<ValidationError>,
) -> StartRules {
    let unmet = match table.string("if_unmet", errors).as_deref() {
        Some("hold") => UnmetDependencyAction::Hold,
        _ => UnmetDependencyAction::End,
    };
    StartRules {
        after: Vec::new(),
        unmet,
        one_at_a_time: table.boolean("one_at_a_time", errors).unwrap_or(false),
        begin_ms: read_begin(table, submitter, errors),
        held: table.boolean("hold", errors).unwrap_or(false),
        workflow: String::new(),
        one_of: table.boolean("after_one_of", errors).unwrap_or(false),
        delay_ms: table.duration_ms("after_delay", errors).unwrap_or(0),
    }
}

pub(super) fn read_array(
    table: &KeyReader<'_>,
    errors: &mut Vec<ValidationError>,
) -> Option<ArraySpec> {
    let axes = match table.get("parameters") {
        Some(value) => read_axes(&table.path("parameters"), value, errors),
        None => Vec::new(),
    };
    let text = table.string("array", errors);
    let max_failures = table.integer("max_failures", errors).unwrap_or(0);
    if text.is_none() && axes.is_empty() {
        if max_failures > 0 {
            let message = "counts the elements of an array, and this job is none";
            let hint = "`restart.max_restarts` is for one job";
            errors.push(table.error("max_failures", message, hint));
        }
        return None;
    }

    let text = text.unwrap_or_default();
    let (indices, limit) = text.split_once('%').unwrap_or((&text, "0"));
    let limit = limit.trim().parse().unwrap_or_else(|_| {
        let message = format!("`{}` is no number", limit.escape_debug());
        let hint = "such as \"0-99%10\": at most 10 elements at a time";
        errors.push(table.error("array", message, hint));
        0
    });
    let mut array = ArraySpec {
        limit,
        axes,
        max_failures,
        ..ArraySpec::default()
    };
    array.indices = match (indices.trim(), array.combinations()) {
        // Without explicit indices, use all parameter combinations.
        ("", Some(count)) => IndexRanges::below(u32::try_from(count).unwrap_or(u32::MAX)),
        (ranges, _) => ranges.parse().unwrap_or_else(|message: String| {
            let hint = "such as \"0-99\", \"1,3,7\", \"0-20:5\" or \"0-99%10\"";
            errors.push(table.error("array", message, hint));
            IndexRanges::below(1)
        }),
    };
    Some(array)
}

/// The process group and GPU variables that every task gets. All others that Berth sets begin with `BERTH_` or
/// `SLURM_`.
const TASK_VARIABLES: [&str; 13] = [
    "RANK",
    "WORLD_SIZE",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "NODE_RANK",
    "GROUP_RANK",
    "GROUP_WORLD_SIZE",
    "ROLE_RANK",
    "ROLE_WORLD_SIZE",
    "MASTER_ADDR",
    "MASTER_PORT",
    "CUDA_VISIBLE_DEVICES",
    "CUDA_DEVICE_ORDER",
];

pub(super) fn is_set_by_berth(name: &str) -> bool {
    TASK_VARIABLES.contains(&name) || name.starts_with("BERTH_") || name.starts_with("SLURM_")
}

/// Reads `parameters`. A table of lists is a grid, and a list of tables gives one array element per table.
fn read_axes(path: &str, value: &Value, errors: &mut Vec<ValidationError>) -> Vec<ParameterAxis> {
    let axes = parse_axes(path, value).unwrap_or_else(|error| {
        errors.push(error);
        Vec::new()
    });
    let mut names = axes.iter().flat_map(|axis| &axis.names);
    if let Some(name) = names.find(|name| is_set_by_berth(name)) {
        let field = format!("{path}.{name}");
        let message = "is a variable that Berth sets itself";
        let hint = format!("call it `my_{}`, for example", name.to_lowercase());
        errors.push(ValidationError::new(field, message, hint));
    }
    axes
}

fn parse_axes(path: &str, value: &Value) -> Result<Vec<ParameterAxis>, ValidationError> {
    let hint = "a table of lists, or a list of tables";
    let type_error = || ValidationError::new(path, "is of the wrong type", hint);
    match value {
        Value::Object(grid) => grid
            .iter()
            .map(|(name, values)| axis_from_values(path, name, values))
            .collect(),
        Value::Array(rows) => {
            let tables: Option<Vec<_>> = rows.iter().map(Value::as_object).collect();
            Ok(vec![axis_from_rows(path, &tables.ok_or_else(type_error)?)?])
        }
        _ => Err(type_error()),
    }
}

fn axis_from_values(
    path: &str,
    name: &str,
    values: &Value,
) -> Result<ParameterAxis, ValidationError> {
    let mut rows = Vec::new();
    if let Value::Array(list) = values {
        for (index, value) in list.iter().enumerate() {
            let field = || format!("{path}.{name}[{index}]");
            rows.push(vec![parameter_value(value, &field)?]);
        }
    } else {
        rows.push(vec![parameter_value(values, &|| format!("{path}.{name}"))?]);
    }
    let names = vec![name.to_owned()];
    Ok(ParameterAxis { names, rows })
}

fn axis_from_rows(
    path: &str,
    tables: &[&Map<String, Value>],
) -> Result<ParameterAxis, ValidationError> {
    let names = tables.first().into_iter().flat_map(|table| table.keys());
    let names: Vec<String> = names.cloned().collect();
    let mut rows = Vec::with_capacity(tables.len());
    for (index, table) in tables.iter().enumerate() {
        let mismatch = |message: String| {
            let hint = "give every row the same keys";
            ValidationError::new(format!("{path}[{index}]"), message, hint)
        };
        if let Some(name) = names.iter().find(|name| !table.contains_key(*name)) {
            let message = format!("has no `{name}`, which the first row has");
            return Err(mismatch(message));
        }
        if let Some(name) = table.keys().find(|name| !tables[0].contains_key(*name)) {
            let message = format!("has `{name}`, which the first row has not");
            return Err(mismatch(message));
        }
        let value = |name| parameter_value(&table[name], &|| format!("{path}[{index}].{name}"));
        rows.push(names.iter().map(value).collect::<Result<_, _>>()?);
    }
    Ok(ParameterAxis { names, rows })
}

/// Reads one parameter value. Numbers have already been converted to strings.
fn parameter_value(value: &Value, path: &dyn Fn() -> String) -> Result<String, ValidationError> {
    let (message, hint) = match value {
        Value::String(text) => return Ok(text.clone()),
        Value::Null => ("is null", "write \"\" for an empty value, or \"null\""),
        Value::Object(table) if table.contains_key("values") || table.contains_key("value") => (
            "is a table",
            "drop `values`, and write the list itself: NAME = [1, 2]",
        ),
        Value::Object(_) => (
            "is a table",
            "give each parameter a name without dots, and a list of values",
        ),
        _ => (
            "is not a string or a number",
            "put it in quotes to pass it as one argument",
        ),
    };
    Err(ValidationError::new(path(), message, hint))
}

pub(super) fn read_task_rules(
    table: &KeyReader<'_>,
    errors: &mut Vec<ValidationError>,
) -> TaskRules {
    let gpu_binding = match table.string("gpu_binding", errors).as_deref() {
        Some("node") => GpuBinding::Node,
        _ => GpuBinding::Task,
    };
    TaskRules {
        gpu_binding,
        without_slurm: !table.boolean("slurm_env", errors).unwrap_or(true),
        signal: read_signal(table, errors),
        allocation: table.boolean("allocation", errors).unwrap_or(false),
    }
}

/// Signals by name, as they are numbered on Linux.
const SIGNALS: [(&str, u8); 9] = [
    ("HUP", 1),
    ("INT", 2),
    ("QUIT", 3),
    ("USR1", 10),
    ("USR2", 12),
    ("TERM", 15),
    ("CONT", 18),
    ("URG", 23),
    ("WINCH", 28),
];

fn read_signal(
    table: &KeyReader<'_>,
    errors: &mut Vec<ValidationError>,
) -> Option<TimeLimitSignal> {
    let text = table.string("signal", errors)?;
    let (name, lead_time) = text.split_once('@').unwrap_or((&text, "60s"));
    // Slurm's `B:` prefix signals only the shell. Berth ignores it, and signals every process that has a handler.
    let name = name.trim().to_ascii_uppercase();
    let name = name.strip_prefix("B:").unwrap_or(&name);
    let name = name.strip_prefix("SIG").unwrap_or(name);
    let signal = find_by_name(&SIGNALS, name).or(name.parse().ok());
    // As in Slurm, a bare number is in seconds.
    let before_ms = match lead_time.trim().parse::<u64>() {
        Ok(seconds) => Ok(seconds.saturating_mul(1_000)),
        Err(_) => units::duration_ms(lead_time),
    };
    match (signal, before_ms) {
        (Some(signal), Ok(before_ms)) => Some(TimeLimitSignal { signal, before_ms }),
        _ => {
            let message = format!("`{}` is no signal and time", text.escape_debug());
            let hint = "such as \"USR1@120s\": 120 s before the time limit";
            errors.push(table.error("signal", message, hint));
            None
        }
    }
}

/// Reads node names, expanding host lists such as `n[1-3]`.
pub(super) fn read_nodes(
    table: &KeyReader<'_>,
    key: &str,
    errors: &mut Vec<ValidationError>,
) -> Vec<String> {
    let lists = match table.get(key) {
        Some(Value::String(list)) => vec![list.clone()],
        _ => table.strings(key, errors).unwrap_or_default(),
    };
    let mut names = Vec::new();
    for list in lists {
        match hostlist::unfold(&list, MAX_ITEMS - names.len()) {
            Ok(expanded) => names.extend(expanded),
            Err(HostlistError::TooMany(_)) => {
                let message = format!("more than {MAX_ITEMS} nodes");
                let hint = "give them a label, and ask for it with `node_labels`";
                errors.push(table.error(key, message, hint));
                break;
            }
            Err(reason) => {
                let message = format!(
                    "`{}` is no list of nodes: {reason}",
                    truncate(&list).escape_debug()
                );
                let hint = "such as \"n1,n3\" or \"gpu[01-16]\"";
                errors.push(table.error(key, message, hint));
            }
        }
    }
    names
}

pub(super) fn read_within(
    table: &KeyReader<'_>,
    errors: &mut Vec<ValidationError>,
) -> Option<TopologyScope> {
    find_by_name(&TopologyScope::ALL, &table.string("within", errors)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobfile::tests::read_with as read;

    #[test]
    fn arrays_use_slurm_syntax() {
        let array = |keys: &str| read(keys).unwrap().array.unwrap();
        let plain = array("array = \"0-99%10\"");
        assert_eq!((plain.len(), plain.limit), (100, 10));
        assert_eq!(array("array = 3").indices.to_string(), "3");
        let grid = array("parameters = { lr = [0.10, 0.01], wd = [0, 1, 2] }");
        assert_eq!(grid.len(), 6);
        assert_eq!(grid.parameters(3), [("wd", "0"), ("lr", "0.01")]);
        assert_eq!(array("parameters = { LOCAL_BATCH = [8, 16] }").len(), 2);
        let limited = array("array = \"%2\"\nparameters = { lr = [0.10, 0.01] }");
        assert_eq!((limited.len(), limited.limit), (2, 2));
        let list = array("parameters = [{ lr = 0.1, wd = 1 }, { lr = 0.2, wd = 0 }]");
        assert_eq!(list.parameters(1), [("lr", "0.2"), ("wd", "0")]);
        for invalid in [
            "array = \"5-1\"",
            "array = \"0-9%x\"",
            "parameters = 3",
            "parameters = { RANK = [8, 16] }",
            "parameters = [{ a = 1 }, { b = 1 }]",
            "array = \"0-6\"\nparameters = { lr = [1, 2] }",
        ] {
            assert!(read(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn parameter_errors_name_the_invalid_value() {
        for (parameters, expected) in [
            ("{ V = [1, [5, 5]] }", "parameters.V[1]: is not a string"),
            ("{ V = { values = [1] } }", "drop `values`"),
            ("[{ a = 1 }, { b = 1 }]", "parameters[1]: has no `a`"),
            ("[{ a = 1 }, { a = 1, b = 1 }]", "parameters[1]: has `b`"),
        ] {
            let errors = read(&format!("parameters = {parameters}")).unwrap_err();
            assert!(errors[0].contains(expected), "{errors:?}");
        }
    }

    #[test]
    fn dependencies_are_read_with_conditions() {
        let keys = "after = [\"41:ok\", \"42:any\", 43]\nif_unmet = \"hold\"\nhold = true";
        let starts = read(keys).unwrap().starts;
        let jobs: Vec<(u64, DependencyKind)> =
            starts.after.iter().map(|d| (d.job.0, d.when)).collect();
        assert_eq!(
            jobs,
            [
                (41, DependencyKind::Ok),
                (42, DependencyKind::Any),
                (43, DependencyKind::Ok)
            ]
        );
        assert_eq!(starts.unmet, UnmetDependencyAction::Hold);
        assert!(starts.held);
        assert!(read("after = \"41:later\"").is_err());
    }

    #[test]
    fn signals_and_times_are_read() {
        let spec = read("signal = \"USR1@120\"\ntime_limit = \"1h\"").unwrap();
        let signal = spec.tasks.signal.unwrap();
        assert_eq!((signal.signal, signal.before_ms), (10, 120_000));
        assert!(read("signal = \"USR1@120s\"").is_err(), "needs time_limit");

        // The submitter's clock says 2026-12-24 12:00.
        const NOW_S: u64 = 1_798_113_600;
        let hours = |text: &str| {
            let spec = read(&format!("begin = \"{text}\"")).unwrap();
            (spec.starts.begin_ms / 1_000 - NOW_S) / 3_600
        };
        assert_eq!(hours("2h"), 2);
        assert_eq!(hours("now+3h"), 3);
        assert_eq!(hours("20:00"), 8);
        assert_eq!(hours("10:00"), 22);
        assert_eq!(hours("2026-12-25 00:00"), 12);
        assert_eq!(hours("now+7200"), 2);
        assert_eq!(hours("now + 2 weeks"), 336);
        assert_eq!(hours("now+20:00:00"), 20);
        assert_eq!(hours("20:00:00"), 8);
        assert_eq!(hours("3:00:00"), 3);
        assert_eq!(hours("36:00:00"), 36);
        assert_eq!(hours("1-12:00:00"), 36);
        assert_eq!(hours("20:00 Europe/Berlin"), 7);
        assert_eq!(read("begin = \"now\"").unwrap().starts.begin_ms, 0);
        assert!(read("begin = \"soon\"").is_err());
    }

    #[test]
    fn node_lists_are_expanded() {
        let keys = "nodes = \"n[1-3],x\"\nexclude_nodes = [\"n2\"]\nwithin = \"rack\"\nports = 2";
        let spec = read(keys).unwrap();
        let group = &spec.groups[0];
        assert_eq!(group.nodes, ["n1", "n2", "n3", "x"]);
        let allows = |name: &str| {
            let node = berth_types::NodeSpec {
                name: name.into(),
                ..Default::default()
            };
            group.constraints().accepts_host(&node)
        };
        assert!(allows("n1") && !allows("n2") && !allows("n4"));
        assert_eq!(group.within, Some(TopologyScope::Rack));
        assert_eq!(group.resources.ports, 2);
    }
}
