//! Tests the job file reader on valid and invalid files.

use std::path::PathBuf;

use berth_types::{JobSpec, LostNodePolicy, ValidationError};
use serde_json::{Value, json};

use super::keys::{self, KeySpec, ValueKind};
use super::*;

pub(super) fn submitter() -> SubmitterContext<'static> {
    SubmitterContext {
        user: "ada".into(),
        job_name: "train".into(),
        directory: PathBuf::from("/home/ada/jobs"),
        now: std::time::Duration::from_secs(1_798_113_600),
        env_var: &|name| (name == "WANDB_MODE").then(|| "offline".to_owned()),
        secret_seed: "secret".into(),
        launchers: crate::launchers::LauncherRegistry::default(),
        files: &crate::NoFiles,
        from_shell: false,
    }
}

pub(super) fn read_text(text: &str, format: JobFileFormat) -> Result<JobSpec, Vec<String>> {
    parse(text.as_bytes(), format)
        .and_then(|document| read(&document, &submitter()))
        .map_err(|errors| errors.iter().map(without_line).collect())
}

fn without_line(error: &ValidationError) -> String {
    let text = error.to_string();
    let parts = text.strip_prefix("line ").and_then(|t| t.split_once(": "));
    parts.map_or(text.clone(), |(_, rest)| rest.to_owned())
}

const DIGITS_JOB: &str = r#"
name = "digits"
queue = "default"
env_from_submitter = ["WANDB_MODE"]
work_dir = "../data"

[env]
EPOCHS = "3"

[[groups]]
name = "worker"
workers = 4
gang = true
command = ["python3", "train.py", "--steps", "600"]

[groups.resources]
gpus = 1
gpu_types = []
cpus = 0.1
memory = "256MiB"

[checkpoint]
keep = 5
copies = 1

[restart]
max_restarts = 5
backoff = "2s"
on_lost_node = "fence"
"#;

#[test]
fn complete_job_file_is_read() {
    let spec = read_text(DIGITS_JOB, JobFileFormat::Toml).unwrap();
    assert_eq!((spec.name.as_str(), spec.user.as_str()), ("digits", "ada"));
    assert_eq!(spec.work_dir, "/home/ada/jobs/../data");
    assert_eq!(spec.env["EPOCHS"], "3");
    assert_eq!(spec.env["WANDB_MODE"], "offline");
    assert_eq!(spec.env.len(), 2);
    let group = &spec.groups[0];
    assert_eq!((group.min_workers, group.max_workers), (4, 4));
    assert_eq!(group.resources.milligpu, 1_000);
    assert_eq!(group.resources.millicpu, 100);
    assert_eq!(group.resources.mem_bytes, 256 << 20);
    assert_eq!(spec.checkpoint.keep, 5);
    assert_eq!(spec.checkpoint.copies, Some(1));
    assert_eq!(spec.restart.backoff_ms, 2_000);
    assert_eq!(spec.restart.on_lost_node, LostNodePolicy::Fence);
}

#[test]
fn yaml_short_form_equals_toml_long_form() {
    let yaml = "
name: digits
command: [python3, train.py]
workers: 2
gpus: 0.5
memory: 1GiB
grace: 3s
";
    let toml = r#"
name = "digits"
grace = "3s"
[[groups]]
command = ["python3", "train.py"]
workers = 2
resources = { gpus = 0.5, memory = "1GiB" }
"#;
    let short = read_text(yaml, JobFileFormat::Yaml).unwrap();
    assert_eq!(Ok(short), read_text(toml, JobFileFormat::Toml));
}

#[test]
fn speculation_requires_independent_tasks() {
    let sweep = "command = \"true\"\nworkers = 8\nspeculation = true\n";
    let errors = read_text(sweep, JobFileFormat::Toml).unwrap_err();
    assert!(
        errors.len() == 1 && errors[0].starts_with("speculation: the ranks of a gang"),
        "{errors:?}"
    );
    let spec = read_text(&format!("{sweep}gang = false"), JobFileFormat::Toml).unwrap();
    assert_eq!(spec.speculation, Some(true));
}

#[test]
fn string_command_runs_in_a_shell() {
    let spec = read_text("command = \"echo a && echo b\"", JobFileFormat::Toml).unwrap();
    assert_eq!(
        spec.groups[0].command,
        ["/bin/sh", "-c", "echo a && echo b"]
    );
    assert_eq!(spec.name, "train");
}

#[test]
fn all_errors_are_reported_at_once_with_paths() {
    let errors = read_text(
        r#"
nmae = "x"
prioritty = 3
priority = "high"
time_limit = 90
gpus = 1
[[groups]]
workers = -4
command = []
gpus = 1
[groups.resources]
gpus = 1.5
memory = "256"
cpus = "two"
[restart]
backoff = "soon"
on_lost_node = "restrat"
"#,
        JobFileFormat::Toml,
    )
    .unwrap_err();
    let expected = [
        "nmae: unknown key (did you mean `name`?)",
        "prioritty: unknown key (did you mean `priority`?)",
        "gpus: given beside [[groups]] (move `gpus` into [[groups]], or drop the groups)",
        "groups[0].gpus: unknown key (`gpus` belongs in [groups.resources])",
        "groups[0].workers: -4 is negative (a whole number from 1 to 16384)",
        "groups[0].resources.cpus: the text `two` is of the wrong type (a number from 0 to 65536)",
        "groups[0].resources.memory: `256` has no unit (such as \"256GiB\" or \"256MiB\")",
        "priority: the text `high` is of the wrong type (a whole number from -2147483648 to 2147483647)",
        "restart.backoff: `soon` is no duration",
        "restart.on_lost_node: `restrat` is not known (did you mean `restart`? one of restart, fence, wait)",
        "time_limit: 90 has no unit (such as \"90s\" or \"90m\")",
        "groups[0].command: no program",
        "groups[0].resources.gpus: 1.5 GPUs (a whole number, or a fraction below 1)",
    ];
    for text in expected {
        assert!(
            errors.iter().any(|error| error.starts_with(text)),
            "missing: {text}\n{errors:#?}"
        );
    }
    assert_eq!(errors.len(), expected.len(), "{errors:#?}");
}

/// TOML files with one mistake each, and the start of the only error that each must produce.
const BAD_TOML: &[(&str, &str)] = &[
    ("", "command: no command and no [[groups]]"),
    ("command = 3", "command: 3 is of the wrong type"),
    (
        "command = [[1]]",
        "command[0]: a list is of the wrong type (a quoted string)",
    ),
    ("command = \"\"", "command: empty"),
    ("command = [\"\"]", "command: no program"),
    ("command = \"true\"\nworkers = 0", "workers: 0 is too small"),
    (
        "command = \"true\"\nworkers = 99999",
        "workers: 99999 is too large",
    ),
    (
        "command = \"true\"\nworkers = 1.5",
        "workers: 1.5 is no whole number",
    ),
    (
        "command = \"true\"\nworkers = 2\nmin_workers = 1",
        "workers: given beside",
    ),
    (
        "command = \"true\"\nmin_workers = 3\nmax_workers = 2",
        "max_workers: 2 is less than",
    ),
    ("command = \"true\"\ngpus = -1", "gpus: -1 is negative"),
    ("command = \"true\"\ngpus = 1e300", "gpus: 1"),
    ("command = \"true\"\ngpus = nan", "gpus: NaN is no amount"),
    (
        "command = \"true\"\ngpu_types = [\"a100\"]",
        "gpus: the kind of GPU is given, but no number",
    ),
    (
        "command = \"true\"\nmemory = \"-1GiB\"",
        "memory: `-1GiB` is negative",
    ),
    ("command = \"true\"\nmemory = 5", "memory: 5 has no unit"),
    (
        "command = \"true\"\ngang = \"maybe\"",
        "gang: the text `maybe` is of the wrong type (true or false)",
    ),
    ("command = \"true\"\nname = \"a/b\"", "name: "),
    ("command = \"true\"\nname = \"\"", "name: empty"),
    (
        "command = \"true\"\nexpected = 2026-01-01",
        "expected: a date is of the wrong type",
    ),
    (
        "command = \"true\"\nlabels = 2026-01-01",
        "labels: a date is of the wrong type",
    ),
    (
        "command = \"true\"\n[env]\nA = [3]",
        "env.A: a list is of the wrong type (a quoted string)",
    ),
    (
        "command = \"true\"\n[env]\n\"A=B\" = \"\"",
        "env: `A=B` is no variable name",
    ),
    (
        "command = \"true\"\nenv_from_submitter = [\"NO_SUCH\"]",
        "env_from_submitter: `NO_SUCH` is not set",
    ),
    (
        "command = \"true\"\n[checkpoint]\nkeep = 0",
        "checkpoint.keep: 0 is too small",
    ),
    (
        "command = \"true\"\n[checkpoint]\nwatch = ''",
        "checkpoint.watch: empty",
    ),
    (
        "command = \"true\"\n[checkpoint]\nwatch = [3]",
        "checkpoint.watch: a list is of the wrong type",
    ),
    (
        "command = \"true\"\n[checkpoint]\nwatch = './'",
        "checkpoint.watch: `./` names no checkpoint",
    ),
    (
        "command = \"true\"\n[checkpoint]\nwatch = 'out/**/*.ckpt'",
        "checkpoint.watch: has `**`",
    ),
    (
        "command = \"true\"\n[checkpoint]\nwatch = 'step-[0-9'",
        "checkpoint.watch: has `[` without `]`",
    ),
    (
        "command = \"true\"\n[checkpoint]\nwatch = 's3://bucket/*'",
        "checkpoint.watch: is a URL",
    ),
    (
        "command = \"true\"\n[checkpoint]\nwatch = '*/../a'",
        "checkpoint.watch: has `..` behind a wildcard",
    ),
    (
        "command = \"true\"\n[checkpoint]\ncomplete = 'done'",
        "checkpoint.complete: given without `watch`",
    ),
    (
        "command = \"true\"\n[checkpoint]\nwatch = 'a'\ncomplete = '/done'",
        "checkpoint.complete: `/done` is no plain relative path",
    ),
    (
        "command = \"true\"\n[checkpoint]\nwatch = 'a'\n[env]\nBERTH_PROGRESS = 'off'",
        "checkpoint.watch: given beside env.BERTH_PROGRESS",
    ),
    (
        "command = \"true\"\ncheckpoint = 3",
        "checkpoint: 3 is of the wrong type",
    ),
    ("command = \"true\"\nwork_dir = \"\"", "work_dir: empty"),
    ("groups = []", "groups: no group of workers"),
    ("groups = 3", "groups: 3 is of the wrong type"),
    ("groups = [3]", "groups[0]: 3 is of the wrong type"),
    ("[[groups]]\nname = \"a\"", "groups[0].command: no program"),
    ("command = \"true\"\n\"\" = 1", "\"\": unknown key"),
    ("a = 1\na = 2", "job file: no valid TOML"),
    ("command = [", "job file: no valid TOML"),
];

/// Mistakes that only YAML allows, and the start of the first error.
const BAD_YAML: &[(&str, &str)] = &[
    ("- a\n- b", "job file: a list is of the wrong type"),
    ("just text", "job file: the text `just text`"),
    ("command: x\ncommand: y", "job file: no valid YAML"),
    ("command: [", "job file: no valid YAML"),
    ("command: 7", "command: 7 is of the wrong type"),
    (
        "command: x\nenv: {<<: 3}",
        "job file: no valid YAML: a merge key `<<` needs a table",
    ),
    ("command: x\n\tgpus: 1", "job file: no valid YAML"),
    ("command: x\n7: y", "7: unknown key"),
    ("command: x\nenv: {A: null}", "env.A: the value is missing"),
];

#[test]
fn invalid_documents_get_one_clear_error() {
    for (text, expected) in BAD_TOML {
        let errors = read_text(text, JobFileFormat::Toml).unwrap_err();
        assert!(errors[0].starts_with(expected), "{text}\n{errors:#?}");
        assert_eq!(errors.len(), 1, "{text}\n{errors:#?}");
    }
    for (text, expected) in BAD_YAML {
        let errors = read_text(text, JobFileFormat::Yaml).unwrap_err();
        assert!(errors[0].starts_with(expected), "{text}\n{errors:#?}");
    }
}

#[test]
fn undecodable_or_oversized_files_are_rejected() {
    for bytes in [&[0xff, 0xfe, 0x00][..], &[0x80]] {
        let errors = parse(bytes, JobFileFormat::Toml).unwrap_err();
        assert!(errors[0].problem.starts_with("not UTF-8"));
    }
    let errors = parse(&vec![b'#'; MAX_FILE_BYTES + 1], JobFileFormat::Yaml).unwrap_err();
    assert!(errors[0].problem.contains("bytes long"));
}

#[test]
fn deep_nesting_and_alias_bombs_are_refused() {
    let deep = format!("a = {}{}", "[".repeat(10_000), "]".repeat(10_000));
    assert!(parse(deep.as_bytes(), JobFileFormat::Toml).is_err());
    assert!(parse(deep.replace("a = ", "a: ").as_bytes(), JobFileFormat::Yaml).is_err());
    let mut bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
    for level in 1..12 {
        let aliases = vec![format!("*a{}", level - 1); 10].join(", ");
        bomb.push_str(&format!("a{level}: &a{level} [{aliases}]\n"));
    }
    assert!(parse(bomb.as_bytes(), JobFileFormat::Yaml).is_err());
}

#[test]
fn set_overrides_keys_and_rejects_invalid_paths() {
    let mut document = parse(DIGITS_JOB.as_bytes(), JobFileFormat::Toml).unwrap();
    for assignment in [
        "groups.0.workers=8",
        "restart.max_restarts=0",
        "labels.team=vision",
        "name=night run",
    ] {
        apply_override(&mut document, assignment).unwrap();
    }
    let spec = read(&document, &submitter()).unwrap();
    assert_eq!(spec.groups[0].min_workers, 8);
    assert_eq!(spec.restart.max_restarts, 0);
    assert_eq!(spec.labels["team"], "vision");
    assert_eq!(spec.name, "night run");
    for invalid in ["name", "groups.7.workers=1", "name.first=x", "groups.x=1"] {
        assert!(apply_override(&mut document, invalid).is_err(), "{invalid}");
    }
}

/// A value that a key of this kind must accept.
fn sample_value(key: &KeySpec) -> Value {
    match key.kind {
        ValueKind::String => match key.name {
            "array" => "0-3%2",
            "begin" => "2h",
            "signal" => "USR1@30s",
            "launcher" => "torchrun",
            "image" => "docker://python",
            "target" => "95% within 1s",
            "watch" => "$BERTH_ARRAY_INDEX.pt",
            _ => "text",
        }
        .into(),
        ValueKind::Path => "/dir".into(),
        ValueKind::Integer { min, .. } => min.max(1).into(),
        // These flags conflict with other sample values:
        // - `speculation` with `gang = true`;
        // - `start_now` with an array, which starts as capacity becomes free;
        // - `allocation` with more than one group;
        // - `after_one_of` with `one_at_a_time`, which needs all dependencies.
        ValueKind::Bool => {
            (!["speculation", "start_now", "allocation", "after_one_of"].contains(&key.name)).into()
        }
        ValueKind::Duration => "90s".into(),
        ValueKind::Memory => "1GiB".into(),
        ValueKind::Amount { .. } => 1.into(),
        ValueKind::Choice(choices) => choices[0].into(),
        ValueKind::Command => json!(["true"]),
        ValueKind::Range => "0-8".into(),
        ValueKind::Probe(_) => "/health".into(),
        ValueKind::StringList if key.name == "env_from_submitter" => json!(["WANDB_MODE"]),
        ValueKind::StringList if key.name == "secrets" => json!(["KEY"]),
        ValueKind::StringList if key.name == "on" => json!(["Failure"]),
        ValueKind::Parameters => json!({ "LR": ["1", "2"], "WD": ["0", "1"] }),
        ValueKind::Jobs => json!({ "only": {} }),
        ValueKind::Sizes => json!([1, 2]),
        ValueKind::StringList => json!(["text"]),
        ValueKind::Map if key.name == "custom_resources" => json!({ "fpga": "2" }),
        ValueKind::Map => json!({ "A": "/b" }),
        ValueKind::Table(keys) => sample_table(keys),
        // The keys of roles come last, and need several groups.
        ValueKind::TableList(keys) => {
            json!([sample_table(&keys[..keys.len() - super::role::KEYS.len()])])
        }
    }
}

/// Sets every key, except those that conflict with others.
fn sample_table(keys: &[KeySpec]) -> Value {
    let chosen = keys
        .iter()
        .filter(|k| !["booking", "cure_slow"].contains(&k.name))
        .filter(|k| !["workers", "upload", "resume", "layout"].contains(&k.name));
    chosen
        .map(|k| (k.name.to_owned(), sample_value(k)))
        .collect()
}

fn is_service_key(name: &str) -> bool {
    keys::SERVICE.iter().any(|key| key.name == name)
}

#[test]
fn reader_accepts_every_declared_key() {
    let is_short = |name: &str| keys::SHORT_FORM.iter().any(|k| k.name == name);
    let without = |drop: &dyn Fn(&str) -> bool| -> Value {
        let keys: Vec<KeySpec> = keys::JOB
            .iter()
            .filter(|k| !drop(k.name) && !is_service_key(k.name))
            .copied()
            .collect();
        sample_table(&keys)
    };
    let long = without(&is_short);
    let spec = read(&long.into(), &submitter()).unwrap();
    assert_eq!(spec.groups[0].resources.gpu_mem_bytes, 1 << 30);
    assert_eq!(spec.time_limit_ms, 90_000);
    let short = without(&|name| ["groups", "ends_with"].contains(&name));
    let short = read(&short.into(), &submitter()).unwrap();
    assert_eq!(short.groups[0].resources, spec.groups[0].resources);
    assert_eq!(short.groups[0].node_labels, spec.groups[0].node_labels);
}

/// Catches keys that are declared but never read: each one alone must change the job.
#[test]
fn every_key_has_an_effect() {
    let base = json!({ "command": ["x"], "gpus": 2, "time_limit": "1h" });
    let before = read(&base.clone().into(), &submitter()).unwrap();
    for key in keys::JOB
        .iter()
        .filter(|k| !["groups", "jobs"].contains(&k.name))
    {
        let value = match key.name {
            "gang" => json!(false),
            "workers" | "min_workers" | "max_workers" | "priority" => json!(7),
            "checkpoint" => json!({ "keep": 9 }),
            "restart" => json!({ "on_lost_node": "wait" }),
            "cpus" => json!(2),
            "allocation" => json!(true),
            "after" => json!(["7:any"]),
            "ends_with" => json!("worker"),
            "if_unmet" => json!("hold"),
            "gpu_binding" => json!("node"),
            "slurm_env" => json!(false),
            "start_now" | "after_one_of" => json!(true),
            "kind" => json!("service"),
            "update" => json!("in-place"),
            // Speculation is valid only with `gang = false`.
            "speculation" => continue,
            _ => sample_value(key),
        };
        let mut changed = base.clone();
        changed[key.name] = value;
        if key.name == "layout" {
            changed.as_object_mut().unwrap().remove("gpus");
        }
        if key.name == "min_workers" {
            changed["max_workers"] = json!(9);
        }
        let mut before = before.clone();
        let prerequisites = [
            ("mounts", "image", "python"),
            ("max_failures", "array", "1-9"),
        ];
        let prerequisites = prerequisites
            .into_iter()
            .chain(keys::SERVICE.map(|key| (key.name, "kind", "service")));
        if let Some((_, other, value)) = prerequisites
            .into_iter()
            .find(|(name, ..)| *name == key.name)
        {
            let mut with_other = base.clone();
            with_other[other] = json!(value);
            changed[other] = json!(value);
            before = read(&with_other.into(), &submitter()).unwrap();
        }
        let after = read(&changed.into(), &submitter()).unwrap();
        assert_ne!(before, after, "{}", key.name);
    }
}

#[test]
fn published_schema_is_up_to_date() {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/schema/job.schema.json"
    );
    if std::env::var_os("BERTH_UPDATE_GOLDEN").is_some() {
        std::fs::write(path, schema::text()).unwrap();
    }
    let published = std::fs::read_to_string(path).unwrap();
    assert!(
        published == schema::text(),
        "docs/schema/job.schema.json is stale: run the tests with BERTH_UPDATE_GOLDEN=1"
    );
}

#[test]
fn reference_examples_are_valid_jobs() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/job-file.md");
    let guide = std::fs::read_to_string(path).unwrap();
    let mut examples = 0;
    for (fence, format) in [
        ("```toml\n", JobFileFormat::Toml),
        ("```yaml\n", JobFileFormat::Yaml),
    ] {
        for block in guide.split(fence).skip(1) {
            let text = block.split("```").next().unwrap();
            let document = parse(text.as_bytes(), format).unwrap();
            read_all(&document, &submitter()).unwrap();
            examples += 1;
        }
    }
    assert!(examples >= 3, "{examples} examples");
}

#[test]
fn set_keeps_values_of_string_keys_verbatim() {
    let command = json!({ "command": ["true"], "groups": [{}] });
    let mut document = JobDocument::from(command);
    for assignment in [
        "env.LR=0.10",
        "env.LAYERS=[64, 64]",
        "env.DAY=2026-01-02",
        "env.EMPTY=",
        "env.QUOTED=\"7\"",
        "labels.on=true",
        "labels.example.org/team=vision",
        "groups.0.node_labels.rack=7",
        "gpu_types=[4090]",
        "parameters.V=[adam,007, .1]",
        "after=[five:any,flat]",
        "nodes=n[1-3]",
        "name=2024",
        "gpus=2",
    ] {
        apply_override(&mut document, assignment).unwrap();
    }
    let expected = json!({
        "command": ["true"],
        "groups": [{ "node_labels": { "rack": "7" } }],
        "env": { "LR": "0.10", "LAYERS": "[64, 64]", "DAY": "2026-01-02", "EMPTY": "", "QUOTED": "7" },
        "labels": { "on": "true", "example.org/team": "vision" },
        "gpu_types": ["4090"],
        "parameters": { "V": ["adam", "007", ".1"] },
        "after": ["five:any", "flat"],
        "nodes": "n[1-3]",
        "name": "2024",
        "gpus": 2,
    });
    assert_eq!(document.value, expected);
}

#[test]
fn image_mount_and_dataset_paths_become_absolute() {
    let environment = |keys: &str| {
        read_text(&format!("command = 'true'\r\n{keys}"), JobFileFormat::Toml)
            .unwrap()
            .setup
    };
    assert_eq!(environment(""), None);
    for (input, source) in [
        ("python:3.12", "docker://python:3.12"),
        ("./a.sif", "/home/ada/jobs/a.sif"),
        ("root/", "/home/ada/jobs/root"),
    ] {
        let environment = environment(&format!(
            "image = '{input}'\nmounts = ['d:/d:ro']\ndatasets.a = './a/'"
        ))
        .unwrap();
        let image = environment.image.as_ref().unwrap();
        assert_eq!(image.source, source);
        assert_eq!(
            (image.mounts[0].source.as_str(), image.mounts[0].read_only),
            ("/home/ada/jobs/d", true)
        );
        assert_eq!(environment.datasets["a"], "/home/ada/jobs/a");
    }
}

#[test]
fn environment_errors_name_their_key() {
    for line in [
        "output = ''",
        "output = '%q'",
        "error = []",
        "append = 'x'",
        "upload = ''",
        "mounts = ['/a']",
        "mounts = ['/a:b']\nimage = 'a'",
        "image = 'ftp://a'",
        "image = 'sha256:12'",
        "secrets = ['A=p4ss']",
        "secret_files = ['../a']",
        "download = ['../a']",
        "datasets = { a = '' }",
        "datasets = { a = '/a', A = '/b' }",
    ] {
        let errors =
            read_text(&format!("command = 'true'\n{line}"), JobFileFormat::Toml).expect_err(line);
        let key = line.split(' ').next().unwrap();
        assert!(
            errors[0].starts_with(key) && !errors[0].contains("p4ss"),
            "{line}: {errors:?}"
        );
    }
}

#[test]
fn watch_pattern_must_be_shared_by_tasks_but_not_by_elements() {
    for (watch, extra_keys, is_valid) in [
        ("out-$RANK/*.pt", "", false),
        ("${RANK}.pt", "", false),
        ("${OUT:-out}/*.pt", "", false),
        ("$RANKING/${OUT}/*.pt", "", true),
        ("*.pt", "array = '1-2'", false),
        ("$BERTH_ARRAY_INDEX/*.pt", "array = '1-2'", true),
        ("*.pt", "array = '1-2'\nupload = '.'", true),
        ("/nfs/*.pt", "array = '1-2'\nupload = '.'", false),
    ] {
        let text = format!("command = 'true'\ncheckpoint.watch = '{watch}'\n{extra_keys}");
        let errors = read_text(&text, JobFileFormat::Toml)
            .err()
            .unwrap_or_default();
        assert_eq!(errors.is_empty(), is_valid, "{text}: {errors:?}");
        assert!(
            errors
                .iter()
                .all(|error| error.starts_with("checkpoint.watch"))
        );
    }
}

#[test]
fn sizes_give_the_range_and_must_list_its_bounds() {
    let read = |keys: &str| read_text(&format!("command = 't'\n{keys}"), JobFileFormat::Toml);
    for sizes in ["[2, 4, 8]", "[8, 2, 4, 4]", "'2, 4,8'"] {
        let group = &read(&format!("sizes = {sizes}")).unwrap().groups[0];
        assert_eq!(
            (group.min_workers, group.max_workers, &group.sizes[..]),
            (2, 8, &[2, 4, 8][..])
        );
    }
    for keys in [
        "sizes = []",
        "sizes = [0]",
        "sizes = [1.5]",
        "sizes = [1, 4]\nmax_workers = 3",
    ] {
        assert!(read(keys).unwrap_err()[0].contains("sizes"), "{keys}");
    }
}

#[test]
fn key_alias_is_the_same_setting() {
    let read = |keys: &str| read_text(&format!("command = 't'\n{keys}"), JobFileFormat::Toml);
    for (name, alias) in [
        ("accounting.account = 7", "booking.account = 7"),
        (
            "restart.mitigate_stragglers = false",
            "restart.cure_slow = false",
        ),
    ] {
        assert_eq!(read(name).unwrap(), read(alias).unwrap());
        assert_ne!(read(name), read(""));
        let errors = read(&format!("{name}\n{alias}")).unwrap_err();
        assert!(errors[0].contains("the same setting"), "{errors:?}");
    }
}
