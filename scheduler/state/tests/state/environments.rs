//! Secrets, jobs that wait for an image, and nodes that do not admit every job.

use std::sync::Arc;

use berth_state::apply::{CommandResult, apply};
use berth_state::codec::{Layout, decode_entry, decode_state, encode_entry, encode_state};
use berth_state::{Command, State};
use berth_types::{
    Abilities, Admission, Image, JobId, JobSpec, SecretChange, SecretValue, Setup, SupplyNote,
};

use crate::make;

pub(crate) const NOW: u64 = 1_800_000_000_000;

pub(crate) fn commands() -> [(&'static str, Command); 3] {
    [
        ("ChangeSecret", secret("KEY", Some(2), Some(1))),
        ("RecordSupply.Imported", imported(Ok("/image"))),
        ("RecordSupply.Datasets", datasets()),
    ]
}

fn secret(name: &str, sealed: Option<u8>, replaces: Option<u8>) -> Command {
    let [sealed, replaces] =
        [sealed, replaces].map(|byte| byte.map(|byte| SecretValue(vec![byte])));
    Command::ChangeSecret(SecretChange {
        user: "ada".into(),
        name: name.into(),
        sealed,
        replaces,
    })
}

fn imported(result: Result<&str, &str>) -> Command {
    let result = result.map(str::to_owned).map_err(str::to_owned);
    Command::RecordSupply(SupplyNote::Imported {
        job: JobId(1),
        result,
    })
}

fn datasets() -> Command {
    Command::RecordSupply(SupplyNote::Datasets {
        node: "n1".into(),
        sources: vec!["/data".into()],
    })
}

fn node(users: &[&str], images: bool) -> Command {
    let mut spec = make::node("n1", 4);
    spec.admission = Admission {
        users: users.iter().map(ToString::to_string).collect(),
        abilities: Abilities {
            files: true,
            images,
            datasets: true,
            services: true,
            scripts: false,
        },
        ..Admission::default()
    };
    Command::RegisterNode {
        spec: spec.into(),
        incarnation: 1,
    }
}

fn submit(user: &str, image: Option<&str>) -> Command {
    let setup = image.map(|source| {
        let image = Some(Image {
            source: source.into(),
            pinned: String::new(),
            mounts: Vec::new(),
        });
        Arc::new(Setup {
            image,
            ..Setup::default()
        })
    });
    make::submit(
        make::key(NOW, 1),
        JobSpec {
            user: user.into(),
            setup,
            ..make::job("j", 1)
        },
    )
}

/// Whether the command is taken. It passes through the log, and the state through a snapshot.
pub(crate) fn run(state: &mut State, command: Command) -> bool {
    let bytes = encode_entry(&make::entry(NOW, vec![command]), Layout::Growing);
    let result = apply(state, 1, &decode_entry(&bytes).expect("own bytes"))
        .results
        .remove(0);
    assert_eq!(state.check(), Ok(()));
    assert_eq!(
        decode_state(&encode_state(state)).expect("own bytes"),
        *state
    );
    !matches!(result, CommandResult::Rejected(_))
}

pub(crate) fn after(version: u32, commands: impl IntoIterator<Item = Command>) -> State {
    let mut state = State::new();
    for command in [Command::SetClusterVersion { version }]
        .into_iter()
        .chain(commands)
    {
        assert!(run(&mut state, command.clone()), "{command:?}");
    }
    state
}

fn starts(state: &mut State) -> bool {
    run(state, make::start(1, &[0]));
    !state.jobs[&JobId(1)].is_pending()
}

#[test]
fn nothing_of_it_enters_a_log_that_older_masters_read() {
    for command in [
        secret("KEY", Some(1), None),
        datasets(),
        submit("ada", Some("docker://a")),
    ] {
        assert_eq!(command.since(), 7, "{command:?}");
    }
}

#[test]
fn sealing_again_undoes_no_change_that_came_between() {
    for (between, left) in [(Some(1), Some(9)), (Some(2), Some(2)), (None, None)] {
        let state = after(
            7,
            [
                secret("KEY", Some(1), None),
                secret("KEY", between, None),
                secret("KEY", Some(9), Some(1)),
            ],
        );
        assert_eq!(
            state
                .secrets
                .values()
                .next()
                .map(|secret| secret.sealed.0[0]),
            left
        );
    }
}

#[test]
fn a_user_at_the_limit_still_changes_secrets() {
    let mut state = after(7, (0..100).map(|n| secret(&format!("K{n}"), Some(1), None)));
    assert!(!run(&mut state, secret("MORE", Some(1), None)));
    assert!(run(&mut state, secret("K0", Some(2), None)));
}

#[test]
fn the_first_import_decides() {
    for has_runtime in [true, false] {
        let mut state = after(
            7,
            [
                node(&[], has_runtime),
                datasets(),
                submit("ada", Some("docker://a")),
            ],
        );
        assert!(state.importing.contains(&JobId(1)));
        let mut failed = state.clone();
        run(&mut failed, imported(Err("no such tag")));
        assert!(failed.jobs.is_empty() && failed.importing.is_empty());
        run(&mut state, imported(Ok("/image")));
        run(&mut state, imported(Err("no such tag")));
        assert_eq!(starts(&mut state), has_runtime);
    }
}

#[test]
fn a_node_of_one_user_takes_that_users_jobs_whichever_came_first() {
    for user in ["ada", "bob"] {
        let (node, job) = (node(&["ada"], false), submit(user, None));
        for commands in [[node.clone(), job.clone()], [job, node]] {
            assert_eq!(starts(&mut after(7, commands)), user == "ada");
        }
    }
}
