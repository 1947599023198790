//! `~` and `$NAME` in every key.

use std::time::Duration;

use berth_types::{JobSpec, Workflow};

use super::{Format, Submitter, parse, read_all};
use crate::launchers::Launchers;

/// As ada reads it in `/project`.
pub(super) fn read_file(text: &str, from_shell: bool) -> Result<Workflow, Vec<String>> {
    let variable = |name: &str| {
        let known = [
            ("HOME", "/home/ada"),
            ("SCRATCH", "/scratch"),
            ("PATH", "/bin"),
            ("EMPTY", ""),
            ("BERTH_JOB_ID", "41"),
        ];
        let found = known.into_iter().find(|(known, _)| *known == name);
        found.map(|(_, value)| value.to_owned())
    };
    let submitter = Submitter {
        user: "ada".into(),
        job_name: "night".into(),
        directory: "/project".into(),
        now: Duration::ZERO,
        variable: &variable,
        secret: "a seed".into(),
        launchers: Launchers::default(),
        files: &crate::NoFiles,
        from_shell,
    };
    let document = parse(text.as_bytes(), Format::Toml).unwrap();
    read_all(&document, &submitter)
        .map_err(|faults| faults.iter().map(ToString::to_string).collect())
}

fn read(keys: &str) -> Result<JobSpec, Vec<String>> {
    let workflow = read_file(&format!("command = \"true\"\n{keys}"), false)?;
    Ok(JobSpec::clone(&workflow.jobs[0].spec))
}

/// Each key with a path at `@`, and where the spec has it.
type PathKey = (&'static str, fn(JobSpec) -> String);

const KEYS: [PathKey; 8] = [
    ("work_dir = '@'", |s| s.work_dir),
    ("checkpoint.dir = '@'", |s| s.checkpoint.dir),
    ("output = '@'", |s| s.setup.unwrap().output.clone()),
    ("error = '@'", |s| s.setup.unwrap().error.clone()),
    ("upload = '@'", |s| {
        s.setup.unwrap().upload.clone().unwrap().directory
    }),
    ("datasets.d = '@'", |s| {
        s.setup.unwrap().datasets["d"].clone()
    }),
    ("image = '@'", |s| {
        s.setup.unwrap().image.clone().unwrap().source
    }),
    ("image = 'python'\nmounts = ['@:/m']", |s| {
        s.setup.unwrap().image.clone().unwrap().mounts[0]
            .source
            .clone()
    }),
];

#[test]
fn a_path_means_the_same_in_every_key() {
    for (key, of) in KEYS {
        for (path, meant) in [
            ("~/x", "/home/ada/x"),
            ("~", "/home/ada"),
            ("$HOME/x", "/home/ada/x"),
            ("${SCRATCH}/$NAME-1", "/scratch/it-1"),
            ("$DATA/x", "/home/ada/data/it/x"),
            ("/a$$b/c$", "/a$b/c$"),
        ] {
            let text = key.replace('@', path) + "\nenv = { NAME = 'it', DATA = '~/data/$NAME' }";
            assert_eq!(of(read(&text).unwrap()), meant, "{text}");
        }
        for (path, says) in [
            ("$SCRACH/x", "`$SCRACH` is not set"),
            ("$EMPTY/x", "or empty"),
            ("~bob/x", "`~bob`"),
            ("/x/$RANK", "%t for the rank"),
            ("/x/${HOME%/}", "more than a name"),
        ] {
            let faults = read(&key.replace('@', path)).unwrap_err();
            assert!(faults[0].contains(says), "{key}: {faults:?}");
        }
    }
    assert_eq!(
        read("work_dir = '${NONE:-$SCRATCH/t}/x'").unwrap().work_dir,
        "/scratch/t/x"
    );
}

#[test]
fn what_differs_between_jobs_is_left_to_the_leader() {
    let sweep = "\nparameters = { LR = ['0.1'], D = ['/a', '/b'] }";
    for (path, kept) in [
        (
            "runs/{LR}/$LR/$BERTH_JOB_ID",
            "/project/runs/{LR}/$LR/$BERTH_JOB_ID",
        ),
        ("${LR}/x", "/project/${LR}/x"),
        ("{D}/x", "{D}/x"),
    ] {
        assert_eq!(
            read(&format!("work_dir = '{path}'{sweep}"))
                .unwrap()
                .work_dir,
            kept
        );
    }
    for (keys, says) in [
        ("work_dir = '$lr'", "did you mean `$LR`?"),
        (
            "output = '{lr}.txt'",
            "line 2: output: `{lr}` is no parameter",
        ),
        ("upload = '{LR}'", "the same for all elements"),
        ("upload = '$BERTH_JOB_ID'", "has no value here"),
    ] {
        let faults = read(&format!("{keys}{sweep}")).unwrap_err();
        assert!(faults[0].contains(says), "{faults:?}");
    }
}

#[test]
fn in_env_and_arguments_only_paths_are_expanded() {
    for (text, meant) in [
        ("~/cache", "/home/ada/cache"),
        ("/opt/bin:~/bin:$PATH", "/opt/bin:/home/ada/bin:/bin"),
        ("$SCRATCH/lib:${LD_LIBRARY_PATH:-}", "/scratch/lib:"),
        ("$NONE/x", "$NONE/x"),
        ("/out/$BERTH_JOB_ID", "/out/$BERTH_JOB_ID"),
        ("pa$HOME", "pa$HOME"),
        ("$HOME", "$HOME"),
        ("s/$HOME/x/", "s/$HOME/x/"),
        ("cd $HOME/x", "cd $HOME/x"),
        ("https://u:$HOME@host/", "https://u:$HOME@host/"),
    ] {
        assert_eq!(read(&format!("env.X = '{text}'")).unwrap().env["X"], meant);
        let file = format!("command = ['train', '{text}', '--out={text}', 'sh', '-c', '{text}']");
        let command = |from_shell| {
            read_file(&file, from_shell).unwrap().jobs[0].spec.groups[0]
                .command
                .clone()
        };
        assert_eq!(
            command(false),
            ["train", meant, &format!("--out={meant}"), "sh", "-c", text]
        );
        assert_eq!(command(true)[1], text);
    }
    let env = read("env = { PATH = '/x:$PATH', A = 'run-${B}', B = 'b$A$A' }")
        .unwrap()
        .env;
    assert_eq!(env["PATH"], "/x:/bin");
    assert!(env["A"].starts_with("run-b"), "a circle ends");
}

#[test]
fn variables_that_multiply_each_other_are_refused() {
    let link = |n: usize| format!("V{n} = '{}'\n", format!("/$V{}", n + 1).repeat(100));
    let text = format!("[env]\n{}", String::from_iter((0..8).map(link)));
    assert!(read(&text).unwrap_err()[0].contains("bytes"));
}

#[test]
fn a_url_is_no_directory_however_it_gets_there() {
    for keys in [
        "checkpoint.dir = 's3://b/run'",
        "checkpoint.dir = '$OUT/run'\nenv.OUT = 'gs://b'",
        "checkpoint.dir = '{out}/run'\nparameters.out = ['/a', 'hdfs://b']",
    ] {
        let faults = read(keys).unwrap_err();
        assert!(
            faults.len() == 1 && faults[0].contains("is a URL") && faults[0].contains("mount"),
            "{faults:?}"
        );
    }
    assert!(read("work_dir = 's3://b'").is_err());
    assert!(read("checkpoint.dir = 'runs/12:30'").is_ok());
}
