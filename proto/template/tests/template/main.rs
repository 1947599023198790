//! Filled jobs, run by real shells.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // shells are started

mod fields;
mod launchers;
mod shells;
mod validation;

use std::process::Command;

use berth_template::{Filled, Instance, faults, fill};
use berth_types::{ArraySpec, Axis, Element, GroupSpec, Indices, JobId, JobSpec};

/// Values that a shell would split, expand or run.
const ODD: [&str; 19] = [
    "0.1",
    "",
    "a b",
    " two  spaces ",
    "it's",
    "\"",
    "$HOME",
    "$(echo ran)",
    "`echo ran`",
    "*",
    "a;b",
    "a\nb",
    "\\",
    "{V}",
    "{W}",
    "é 🚀",
    "2",
    "a=b,c",
    "END",
];

fn shell(text: &str) -> Vec<String> {
    list(&["/bin/sh", "-c", text])
}

fn list(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// A grid of these parameters.
fn sweep(command: Vec<String>, parameters: &[(&str, &[&str])]) -> JobSpec {
    let axis = |(name, values): &(&str, &[&str])| Axis {
        names: list(&[name]),
        rows: values.iter().map(|value| list(&[value])).collect(),
    };
    let count = parameters
        .iter()
        .map(|(_, values)| values.len() as u32)
        .product();
    JobSpec {
        name: "job".into(),
        user: "ada".into(),
        groups: vec![GroupSpec {
            command,
            ..GroupSpec::default()
        }],
        array: (!parameters.is_empty()).then(|| {
            Box::new(ArraySpec {
                indices: Indices::below(count),
                limit: 0,
                axes: parameters.iter().map(axis).collect(),
                max_failures: 0,
                part_of: None,
            })
        }),
        ..JobSpec::default()
    }
}

/// The first element, as job 8 of array 7.
fn first(spec: &JobSpec) -> Filled {
    assert_eq!(faults(spec), [], "{:?}", spec.groups[0].command);
    let array = spec.array.as_ref();
    let instance = Instance {
        id: JobId(8),
        element: array.map(|_| Element {
            array: JobId(7),
            index: 0,
        }),
        parameters: &array.map(|array| array.values(0)).unwrap_or_default(),
    };
    fill(spec, instance)
}

/// What a worker of the first group prints.
fn run(filled: &Filled, env: &[(&str, &str)]) -> String {
    let command = &filled.commands[0];
    let done = Command::new(&command[0])
        .args(&command[1..])
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .envs(&filled.env)
        .envs(env.iter().copied())
        .output()
        .expect("the shell starts");
    assert_eq!(String::from_utf8_lossy(&done.stderr), "", "{command:?}");
    String::from_utf8(done.stdout).expect("text")
}
