//! What the reader makes of good and of bad job files.

use std::path::PathBuf;

use berth_types::{Fault, JobSpec, LostNodeRule};
use serde_json::{Value, json};

use super::keys::{self, Key, Kind};
use super::*;

pub(super) fn submitter() -> Submitter<'static> {
    Submitter {
        user: "ada".into(),
        job_name: "train".into(),
        directory: PathBuf::from("/home/ada/jobs"),
        now: std::time::Duration::from_secs(1_798_113_600),
        variable: &|name| (name == "WANDB_MODE").then(|| "offline".to_owned()),
        secret: "secret".into(),
        launchers: crate::launchers::Launchers::default(),
        files: &crate::NoFiles,
        from_shell: false,
    }
}

pub(super) fn read_text(text: &str, format: Format) -> Result<JobSpec, Vec<String>> {
    parse(text.as_bytes(), format)
        .and_then(|document| read(&document, &submitter()))
        .map_err(|faults| faults.iter().map(without_line).collect())
}

fn without_line(fault: &Fault) -> String {
    let text = fault.to_string();
    let told = text.strip_prefix("line ").and_then(|t| t.split_once(": "));
    told.map_or(text.clone(), |(_, rest)| rest.to_owned())
}

const DIGITS: &str = r#"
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
fn a_job_file_is_read_whole() {
    let spec = read_text(DIGITS, Format::Toml).unwrap();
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
    assert_eq!(spec.restart.on_lost_node, LostNodeRule::Fence);
}

#[test]
fn the_same_job_in_yaml_and_in_the_short_form_is_the_same() {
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
    let short = read_text(yaml, Format::Yaml).unwrap();
    assert_eq!(Ok(short), read_text(toml, Format::Toml));
}

#[test]
fn independent_tasks_may_have_copies() {
    let sweep = "command = \"true\"\nworkers = 8\nspeculation = true\n";
    let faults = read_text(sweep, Format::Toml).unwrap_err();
    assert!(
        faults.len() == 1 && faults[0].starts_with("speculation: the ranks of a gang"),
        "{faults:?}"
    );
    let spec = read_text(&format!("{sweep}gang = false"), Format::Toml).unwrap();
    assert_eq!(spec.speculation, Some(true));
}

#[test]
fn a_text_as_command_goes_to_the_shell() {
    let spec = read_text("command = \"echo a && echo b\"", Format::Toml).unwrap();
    assert_eq!(
        spec.groups[0].command,
        ["/bin/sh", "-c", "echo a && echo b"]
    );
    assert_eq!(spec.name, "train");
}

#[test]
fn every_fault_is_reported_at_once_with_its_path() {
    let faults = read_text(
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
        Format::Toml,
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
            faults.iter().any(|f| f.starts_with(text)),
            "missing: {text}\n{faults:#?}"
        );
    }
    assert_eq!(faults.len(), expected.len(), "{faults:#?}");
}

/// TOML with one thing wrong each, and what must be said about it, and nothing else.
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

/// The same in YAML, for what only YAML can have.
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
fn bad_documents_are_refused_with_one_clear_fault() {
    for (text, expected) in BAD_TOML {
        let faults = read_text(text, Format::Toml).unwrap_err();
        assert!(faults[0].starts_with(expected), "{text}\n{faults:#?}");
        assert_eq!(faults.len(), 1, "{text}\n{faults:#?}");
    }
    for (text, expected) in BAD_YAML {
        let faults = read_text(text, Format::Yaml).unwrap_err();
        assert!(faults[0].starts_with(expected), "{text}\n{faults:#?}");
    }
}

#[test]
fn bytes_that_are_no_text_are_refused() {
    for bytes in [&[0xff, 0xfe, 0x00][..], &[0x80]] {
        let faults = parse(bytes, Format::Toml).unwrap_err();
        assert!(faults[0].what.starts_with("not UTF-8"));
    }
    let faults = parse(&vec![b'#'; MAX_FILE_BYTES + 1], Format::Yaml).unwrap_err();
    assert!(faults[0].what.contains("bytes long"));
}

#[test]
fn deep_nesting_and_alias_bombs_are_refused() {
    let deep = format!("a = {}{}", "[".repeat(10_000), "]".repeat(10_000));
    assert!(parse(deep.as_bytes(), Format::Toml).is_err());
    assert!(parse(deep.replace("a = ", "a: ").as_bytes(), Format::Yaml).is_err());
    let mut bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
    for level in 1..12 {
        let before = vec![format!("*a{}", level - 1); 10].join(", ");
        bomb.push_str(&format!("a{level}: &a{level} [{before}]\n"));
    }
    assert!(parse(bomb.as_bytes(), Format::Yaml).is_err());
}

#[test]
fn set_changes_keys_and_says_where_it_cannot() {
    let mut document = parse(DIGITS.as_bytes(), Format::Toml).unwrap();
    for assignment in [
        "groups.0.workers=8",
        "restart.max_restarts=0",
        "labels.team=vision",
        "name=night run",
    ] {
        set(&mut document, assignment).unwrap();
    }
    let spec = read(&document, &submitter()).unwrap();
    assert_eq!(spec.groups[0].min_workers, 8);
    assert_eq!(spec.restart.max_restarts, 0);
    assert_eq!(spec.labels["team"], "vision");
    assert_eq!(spec.name, "night run");
    for wrong in ["name", "groups.7.workers=1", "name.first=x", "groups.x=1"] {
        assert!(set(&mut document, wrong).is_err(), "{wrong}");
    }
}

/// A value that a key of this kind must accept.
fn sample(key: &Key) -> Value {
    match key.kind {
        Kind::Text => match key.name {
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
        Kind::Path => "/dir".into(),
        Kind::Integer { min, .. } => min.max(1).into(),
        // Gangs, which `gang = true` makes, have no copies.
        // Arrays start as room comes, and not now or never.
        // An allocation has one group.
        // A job that waits for its turn needs all its conditions.
        Kind::Flag => {
            (!["speculation", "start_now", "allocation", "after_one_of"].contains(&key.name)).into()
        }
        Kind::Duration => "90s".into(),
        Kind::Memory => "1GiB".into(),
        Kind::Amount { .. } => 1.into(),
        Kind::Choice(words) => words[0].into(),
        Kind::Command => json!(["true"]),
        Kind::Range => "0-8".into(),
        Kind::Check(_) => "/health".into(),
        Kind::Texts if key.name == "env_from_submitter" => json!(["WANDB_MODE"]),
        Kind::Texts if key.name == "secrets" => json!(["KEY"]),
        Kind::Texts if key.name == "on" => json!(["Failure"]),
        Kind::Parameters => json!({ "LR": ["1", "2"], "WD": ["0", "1"] }),
        Kind::Jobs => json!({ "only": {} }),
        Kind::Sizes => json!([1, 2]),
        Kind::Texts => json!(["text"]),
        Kind::Map if key.name == "custom_resources" => json!({ "fpga": "2" }),
        Kind::Map => json!({ "A": "/b" }),
        Kind::Table(keys) => sample_table(keys),
        // The keys of roles come last, and need several groups.
        Kind::Tables(keys) => json!([sample_table(&keys[..keys.len() - super::role::KEYS.len()])]),
    }
}

/// Every key at once, but for those that exclude each other.
fn sample_table(keys: &[Key]) -> Value {
    let chosen = keys
        .iter()
        .filter(|k| !["booking", "cure_slow"].contains(&k.name))
        .filter(|k| !["workers", "upload", "resume", "layout"].contains(&k.name));
    chosen.map(|k| (k.name.to_owned(), sample(k))).collect()
}

fn is_of_service(name: &str) -> bool {
    keys::SERVICE.iter().any(|key| key.name == name)
}

#[test]
fn the_reader_knows_every_declared_key() {
    let is_short = |name: &str| keys::SHORT.iter().any(|k| k.name == name);
    let without = |drop: &dyn Fn(&str) -> bool| -> Value {
        let keys: Vec<Key> = keys::JOB
            .iter()
            .filter(|k| !drop(k.name) && !is_of_service(k.name))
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

/// What a declared key does not do would be noticed here: each one alone must change the job.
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
            // Copies are for tasks of no gang.
            "speculation" => continue,
            _ => sample(key),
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
        let needs = [
            ("mounts", "image", "python"),
            ("max_failures", "array", "1-9"),
        ];
        let needs = needs
            .into_iter()
            .chain(keys::SERVICE.map(|key| (key.name, "kind", "service")));
        if let Some((_, other, value)) = needs.into_iter().find(|(name, ..)| *name == key.name) {
            let mut with_other = base.clone();
            (with_other[other], changed[other]) = (json!(value), json!(value));
            before = read(&with_other.into(), &submitter()).unwrap();
        }
        let after = read(&changed.into(), &submitter()).unwrap();
        assert_ne!(before, after, "{}", key.name);
    }
}

#[test]
fn the_published_schema_is_the_one_that_the_reader_uses() {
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
fn the_guide_s_example_is_a_job() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/job-file.md");
    let guide = std::fs::read_to_string(path).unwrap();
    let mut found = 0;
    for (fence, format) in [("```toml\n", Format::Toml), ("```yaml\n", Format::Yaml)] {
        for block in guide.split(fence).skip(1) {
            let text = block.split("```").next().unwrap();
            let document = parse(text.as_bytes(), format).unwrap();
            read_all(&document, &submitter()).unwrap();
            found += 1;
        }
    }
    assert!(found >= 3, "{found} examples");
}

#[test]
fn what_is_set_for_a_text_is_one() {
    let command = json!({ "command": ["true"], "groups": [{}] });
    let mut document = Document::from(command);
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
        set(&mut document, assignment).unwrap();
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
fn paths_around_a_job_are_made_absolute() {
    let setup = |keys: &str| {
        read_text(&format!("command = 'true'\r\n{keys}"), Format::Toml)
            .unwrap()
            .setup
    };
    assert_eq!(setup(""), None);
    for (typed, source) in [
        ("python:3.12", "docker://python:3.12"),
        ("./a.sif", "/home/ada/jobs/a.sif"),
        ("root/", "/home/ada/jobs/root"),
    ] {
        let setup = setup(&format!(
            "image = '{typed}'\nmounts = ['d:/d:ro']\ndatasets.a = './a/'"
        ))
        .unwrap();
        let image = setup.image.as_ref().unwrap();
        assert_eq!(image.source, source);
        assert_eq!(
            (image.mounts[0].source.as_str(), image.mounts[0].read_only),
            ("/home/ada/jobs/d", true)
        );
        assert_eq!(setup.datasets["a"], "/home/ada/jobs/a");
    }
}

#[test]
fn mistakes_around_a_job_name_their_key() {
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
        let faults = read_text(&format!("command = 'true'\n{line}"), Format::Toml).expect_err(line);
        let key = line.split(' ').next().unwrap();
        assert!(
            faults[0].starts_with(key) && !faults[0].contains("p4ss"),
            "{line}: {faults:?}"
        );
    }
}

#[test]
fn tasks_and_elements_watch_no_checkpoints_of_each_other() {
    for (watch, more, is_sound) in [
        ("out-$RANK/*.pt", "", false),
        ("${RANK}.pt", "", false),
        ("${OUT:-out}/*.pt", "", false),
        ("$RANKING/${OUT}/*.pt", "", true),
        ("*.pt", "array = '1-2'", false),
        ("$BERTH_ARRAY_INDEX/*.pt", "array = '1-2'", true),
        ("*.pt", "array = '1-2'\nupload = '.'", true),
        ("/nfs/*.pt", "array = '1-2'\nupload = '.'", false),
    ] {
        let text = format!("command = 'true'\ncheckpoint.watch = '{watch}'\n{more}");
        let faults = read_text(&text, Format::Toml).err().unwrap_or_default();
        assert_eq!(faults.is_empty(), is_sound, "{text}: {faults:?}");
        assert!(
            faults
                .iter()
                .all(|fault| fault.starts_with("checkpoint.watch"))
        );
    }
}

#[test]
fn sizes_give_the_range_and_must_list_its_bounds() {
    let read = |keys: &str| read_text(&format!("command = 't'\n{keys}"), Format::Toml);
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
fn an_alias_is_the_same_setting() {
    let read = |keys: &str| read_text(&format!("command = 't'\n{keys}"), Format::Toml);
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
