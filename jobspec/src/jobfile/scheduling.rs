//! Keys that say when a job starts, what it consists of, and what its tasks are told: arrays, dependencies, signals.

use berth_types::hostlist::{self, Malformed};
use berth_types::job::MAX_ITEMS;
use berth_types::{
    After, ArraySpec, Axis, Fault, GpuBinding, Indices, LimitSignal, StartRules, TaskRules, Unmet,
    When, Within,
};
use serde_json::{Map, Value};

use super::Submitter;
use super::begin::read_begin;
use super::reader::{Table, clip};
use super::units;

/// What `after` says, by ids and names alike.
pub(super) fn read_after(table: &Table<'_>, faults: &mut Vec<Fault>) -> Vec<After> {
    let mut after = Vec::new();
    for text in table.texts("after", faults).unwrap_or_default() {
        match dependency(&text) {
            Ok(one) => after.push(one),
            Err((what, hint)) => faults.push(Fault::new(table.path("after"), what, hint)),
        }
    }
    after
}

/// Reads `JOB` or `JOB:CONDITION`.
///
/// # Errors
/// For an unknown condition: what is wrong, and a hint.
pub fn dependency(text: &str) -> Result<After, (String, String)> {
    // Names of jobs may have colons, conditions have none.
    let (job, condition) = text.rsplit_once(':').unwrap_or((text, "ok"));
    let when = when_of(condition).ok_or_else(|| {
        let what = format!(
            "`{}` is not a dependency condition",
            condition.escape_debug()
        );
        (
            what,
            format!("one of {}", When::ALL.map(|(name, _)| name).join(", ")),
        )
    })?;
    Ok(After {
        name: job.trim().to_owned(),
        when,
    })
}

/// Also by Slurm's names.
fn when_of(text: &str) -> Option<When> {
    let text = text.trim().to_ascii_lowercase();
    let known = When::ALL.into_iter().find(|(name, _)| *name == text);
    known.map(|(_, when)| when).or(match text.as_str() {
        "afterok" => Some(When::Ok),
        "afterany" => Some(When::Any),
        "afternotok" => Some(When::Failed),
        "after" => Some(When::Started),
        "aftercorr" => Some(When::Each),
        _ => None,
    })
}

pub(super) fn read_starts(
    table: &Table<'_>,
    submitter: &Submitter<'_>,
    faults: &mut Vec<Fault>,
) -> StartRules {
    let unmet = match table.text("if_unmet", faults).as_deref() {
        Some("hold") => Unmet::Hold,
        _ => Unmet::End,
    };
    StartRules {
        after: Vec::new(),
        unmet,
        one_at_a_time: table.flag("one_at_a_time", faults).unwrap_or(false),
        begin_ms: read_begin(table, submitter, faults),
        held: table.flag("hold", faults).unwrap_or(false),
        workflow: String::new(),
        one_of: table.flag("after_one_of", faults).unwrap_or(false),
        delay_ms: table.duration_ms("after_delay", faults).unwrap_or(0),
    }
}

pub(super) fn read_array(table: &Table<'_>, faults: &mut Vec<Fault>) -> Option<ArraySpec> {
    let axes = match table.get("parameters") {
        Some(value) => read_axes(&table.path("parameters"), value, faults),
        None => Vec::new(),
    };
    let text = table.text("array", faults);
    let max_failures = table.integer("max_failures", faults).unwrap_or(0);
    if text.is_none() && axes.is_empty() {
        if max_failures > 0 {
            let what = "counts the elements of an array, and this job is none";
            let hint = "`restart.max_restarts` is for one job";
            faults.push(Fault::new(table.path("max_failures"), what, hint));
        }
        return None;
    }
    let text = text.unwrap_or_default();
    let (indices, limit) = text.split_once('%').unwrap_or((&text, "0"));
    let limit = limit.trim().parse().unwrap_or_else(|_| {
        let what = format!("`{}` is no number", limit.escape_debug());
        let hint = "such as \"0-99%10\": at most 10 elements at a time";
        faults.push(Fault::new(table.path("array"), what, hint));
        0
    });
    let mut array = ArraySpec {
        limit,
        axes,
        max_failures,
        ..ArraySpec::default()
    };
    array.indices = match (indices.trim(), array.combinations()) {
        // Only a limit, or nothing: all combinations.
        ("", Some(all)) => Indices::below(u32::try_from(all).unwrap_or(u32::MAX)),
        (text, _) => text.parse().unwrap_or_else(|what: String| {
            let hint = "such as \"0-99\", \"1,3,7\", \"0-20:5\" or \"0-99%10\"";
            faults.push(Fault::new(table.path("array"), what, hint));
            Indices::below(1)
        }),
    };
    Some(array)
}

/// Variables that every task has: those of its process group and its GPUs. Others that Berth sets begin with `BERTH_` or `SLURM_`.
const SET: [&str; 13] = [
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
    SET.contains(&name) || name.starts_with("BERTH_") || name.starts_with("SLURM_")
}

/// A table of lists is a grid; a list of tables has one element for each.
fn read_axes(at: &str, value: &Value, faults: &mut Vec<Fault>) -> Vec<Axis> {
    let axes = axes_of(at, value).map_err(|fault| faults.push(fault));
    let axes = axes.unwrap_or_default();
    let mut names = axes.iter().flat_map(|axis| &axis.names);
    if let Some(name) = names.find(|name| is_set_by_berth(name)) {
        let what = "is a variable that Berth sets itself";
        let hint = format!("call it `my_{}`, for example", name.to_lowercase());
        faults.push(Fault::new(format!("{at}.{name}"), what, hint));
    }
    axes
}

fn axes_of(at: &str, value: &Value) -> Result<Vec<Axis>, Fault> {
    let hint = "a table of lists, or a list of tables";
    let wrong = || Fault::new(at, "is of the wrong type", hint);
    match value {
        Value::Object(grid) => {
            let axes = grid.iter().map(|(name, values)| axis_of(at, name, values));
            axes.collect()
        }
        Value::Array(rows) => {
            let tables: Option<Vec<_>> = rows.iter().map(Value::as_object).collect();
            Ok(vec![axis_of_rows(at, &tables.ok_or_else(wrong)?)?])
        }
        _ => Err(wrong()),
    }
}

fn axis_of(at: &str, name: &str, values: &Value) -> Result<Axis, Fault> {
    let row = |value, at: &dyn Fn() -> String| Ok(vec![parameter(value, at)?]);
    let rows: Result<_, Fault> = match values {
        Value::Array(values) => (values.iter().enumerate())
            .map(|(index, value)| row(value, &|| format!("{at}.{name}[{index}]")))
            .collect(),
        one => row(one, &|| format!("{at}.{name}")).map(|row| vec![row]),
    };
    let names = vec![name.to_owned()];
    Ok(Axis { names, rows: rows? })
}

fn axis_of_rows(at: &str, tables: &[&Map<String, Value>]) -> Result<Axis, Fault> {
    let names = tables.first().into_iter().flat_map(|table| table.keys());
    let names: Vec<String> = names.cloned().collect();
    let mut rows = Vec::with_capacity(tables.len());
    for (index, table) in tables.iter().enumerate() {
        let missing = names.iter().find(|name| !table.contains_key(*name));
        let more = table.keys().find(|name| !tables[0].contains_key(*name));
        let what = match (missing, more) {
            (Some(name), _) => format!("has no `{name}`, which the first row has"),
            (_, Some(name)) => format!("has `{name}`, which the first row has not"),
            (None, None) => {
                let value = |name| parameter(&table[name], &|| format!("{at}[{index}].{name}"));
                rows.push(names.iter().map(value).collect::<Result<_, _>>()?);
                continue;
            }
        };
        let hint = "give every row the same keys";
        return Err(Fault::new(format!("{at}[{index}]"), what, hint));
    }
    Ok(Axis { names, rows })
}

/// One value of a parameter. Numbers have become texts by now.
fn parameter(value: &Value, at: &dyn Fn() -> String) -> Result<String, Fault> {
    let (what, hint) = match value {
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
    Err(Fault::new(at(), what, hint))
}

pub(super) fn read_tasks(table: &Table<'_>, faults: &mut Vec<Fault>) -> TaskRules {
    let gpu_binding = match table.text("gpu_binding", faults).as_deref() {
        Some("node") => GpuBinding::Node,
        _ => GpuBinding::Task,
    };
    TaskRules {
        gpu_binding,
        without_slurm: !table.flag("slurm_env", faults).unwrap_or(true),
        signal: read_signal(table, faults),
        allocation: table.flag("allocation", faults).unwrap_or(false),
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

fn read_signal(table: &Table<'_>, faults: &mut Vec<Fault>) -> Option<LimitSignal> {
    let text = table.text("signal", faults)?;
    let (name, before) = text.split_once('@').unwrap_or((&text, "60s"));
    // Slurm has `B:` for the shell alone; here whoever has a handler gets it.
    let name = name.trim().to_ascii_uppercase();
    let name = name.strip_prefix("B:").unwrap_or(&name);
    let name = name.strip_prefix("SIG").unwrap_or(name);
    let known = SIGNALS.iter().find(|(known, _)| *known == name);
    let signal = known.map(|(_, number)| *number).or(name.parse().ok());
    // Slurm counts in seconds.
    let before_ms = match before.trim().parse::<u64>() {
        Ok(seconds) => Ok(seconds.saturating_mul(1_000)),
        Err(_) => units::duration_ms(before),
    };
    match (signal, before_ms) {
        (Some(signal), Ok(before_ms)) => Some(LimitSignal { signal, before_ms }),
        _ => {
            let what = format!("`{}` is no signal and time", text.escape_debug());
            let hint = "such as \"USR1@120s\": 120 s before the time limit";
            faults.push(Fault::new(table.path("signal"), what, hint));
            None
        }
    }
}

/// Names of nodes, also as `n[1-3]`.
pub(super) fn read_nodes(table: &Table<'_>, key: &str, faults: &mut Vec<Fault>) -> Vec<String> {
    let lists = match table.get(key) {
        Some(Value::String(list)) => vec![list.clone()],
        _ => table.texts(key, faults).unwrap_or_default(),
    };
    let mut names = Vec::new();
    for list in lists {
        match hostlist::unfold(&list, MAX_ITEMS - names.len()) {
            Ok(more) => names.extend(more),
            Err(Malformed::TooMany(_)) => {
                let what = format!("more than {MAX_ITEMS} nodes");
                let hint = "give them a label, and ask for it with `node_labels`";
                faults.push(Fault::new(table.path(key), what, hint));
                break;
            }
            Err(why) => {
                let what = format!(
                    "`{}` is no list of nodes: {why}",
                    clip(&list).escape_debug()
                );
                let hint = "such as \"n1,n3\" or \"gpu[01-16]\"";
                faults.push(Fault::new(table.path(key), what, hint));
            }
        }
    }
    names
}

pub(super) fn read_within(table: &Table<'_>, faults: &mut Vec<Fault>) -> Option<Within> {
    let name = table.text("within", faults)?;
    let known = Within::ALL.into_iter().find(|(known, _)| *known == name);
    known.map(|(_, within)| within)
}

#[cfg(test)]
mod tests {
    use super::super::tests::read_text;
    use super::super::{Format, JobSpec};
    use super::*;

    fn read(keys: &str) -> Result<JobSpec, Vec<String>> {
        read_text(&format!("command = \"true\"\n{keys}"), Format::Toml)
    }

    #[test]
    fn arrays_are_written_as_for_slurm() {
        let array = |keys: &str| read(keys).unwrap().array.unwrap();
        let plain = array("array = \"0-99%10\"");
        assert_eq!((plain.len(), plain.limit), (100, 10));
        assert_eq!(array("array = 3").indices.to_string(), "3");
        let grid = array("parameters = { lr = [0.10, 0.01], wd = [0, 1, 2] }");
        assert_eq!(grid.len(), 6);
        assert_eq!(grid.parameters(3), [("wd", "0"), ("lr", "0.01")]);
        assert_eq!(array("parameters = { LOCAL_BATCH = [8, 16] }").len(), 2);
        let some = array("array = \"%2\"\nparameters = { lr = [0.10, 0.01] }");
        assert_eq!((some.len(), some.limit), (2, 2));
        let list = array("parameters = [{ lr = 0.1, wd = 1 }, { lr = 0.2, wd = 0 }]");
        assert_eq!(list.parameters(1), [("lr", "0.2"), ("wd", "0")]);
        for wrong in [
            "array = \"5-1\"",
            "array = \"0-9%x\"",
            "parameters = 3",
            "parameters = { RANK = [8, 16] }",
            "parameters = [{ a = 1 }, { b = 1 }]",
            "array = \"0-6\"\nparameters = { lr = [1, 2] }",
        ] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_wrong_value_of_a_parameter_is_named() {
        for (parameters, told) in [
            ("{ V = [1, [5, 5]] }", "parameters.V[1]: is not a string"),
            ("{ V = { values = [1] } }", "drop `values`"),
            ("[{ a = 1 }, { b = 1 }]", "parameters[1]: has no `a`"),
            ("[{ a = 1 }, { a = 1, b = 1 }]", "parameters[1]: has `b`"),
        ] {
            let faults = read(&format!("parameters = {parameters}")).unwrap_err();
            assert!(faults[0].contains(told), "{faults:?}");
        }
    }

    #[test]
    fn jobs_come_after_others() {
        let starts = read("after = [\"41:ok\", \"42:any\", 43]\nif_unmet = \"hold\"\nhold = true")
            .unwrap()
            .starts;
        let jobs: Vec<(u64, When)> = starts.after.iter().map(|d| (d.job.0, d.when)).collect();
        assert_eq!(jobs, [(41, When::Ok), (42, When::Any), (43, When::Ok)]);
        assert_eq!((starts.unmet, starts.held), (Unmet::Hold, true));
        assert!(read("after = \"41:later\"").is_err());
    }

    #[test]
    fn signals_and_times_are_read() {
        let spec = read("signal = \"USR1@120\"\ntime_limit = \"1h\"").unwrap();
        let signal = spec.tasks.signal.unwrap();
        assert_eq!((signal.signal, signal.before_ms), (10, 120_000));
        assert!(read("signal = \"USR1@120s\"").is_err(), "there is no limit");
        // The submitter's clock says 2026-12-24 12:00.
        let hours = |text: &str| {
            let begin_ms = read(&format!("begin = \"{text}\""))
                .unwrap()
                .starts
                .begin_ms;
            (begin_ms / 1_000 - 1_798_113_600) / 3_600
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
    fn nodes_are_named_as_lists() {
        let spec =
            read("nodes = \"n[1-3],x\"\nexclude_nodes = [\"n2\"]\nwithin = \"rack\"\nports = 2")
                .unwrap();
        let group = &spec.groups[0];
        assert_eq!(group.nodes, ["n1", "n2", "n3", "x"]);
        let suits = |name: &str| {
            let node = berth_types::NodeSpec {
                name: name.into(),
                ..Default::default()
            };
            group.constraints().allow_host(&node)
        };
        assert!(suits("n1") && !suits("n2") && !suits("n4"));
        assert_eq!(group.within, Some(Within::Rack));
        assert_eq!(group.resources.ports, 2);
    }
}
