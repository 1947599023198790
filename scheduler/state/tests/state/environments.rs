//! Tests of secrets, image imports and node admission rules.

use std::sync::Arc;

use berth_state::apply::{CommandResult, apply};
use berth_state::codec::{RecordLayout, decode_entry, decode_state, encode_entry, encode_state};
use berth_state::{Command, State};
use berth_types::{
    AgentCapabilities, ContainerImage, InputUpdate, JobEnvironment, JobId, JobSpec, NodeAdmission,
    SecretChange, SecretValue,
};

use crate::make;

pub(crate) const NOW: u64 = 1_800_000_000_000;

pub(crate) fn commands() -> [(&'static str, Command); 3] {
    [
        ("ChangeSecret", change_secret("KEY", Some(2), Some(1))),
        ("RecordSupply.Imported", image_imported(Ok("/image"))),
        ("RecordSupply.Datasets", report_datasets()),
    ]
}

fn change_secret(name: &str, sealed: Option<u8>, replaces: Option<u8>) -> Command {
    let [sealed, replaces] =
        [sealed, replaces].map(|byte| byte.map(|byte| SecretValue(vec![byte])));
    Command::ChangeSecret(SecretChange {
        user: "ada".into(),
        name: name.into(),
        sealed,
        replaces,
    })
}

fn image_imported(result: Result<&str, &str>) -> Command {
    let result = result.map(str::to_owned).map_err(str::to_owned);
    Command::RecordSupply(InputUpdate::Imported {
        job: JobId(1),
        result,
    })
}

fn report_datasets() -> Command {
    Command::RecordSupply(InputUpdate::Datasets {
        node: "n1".into(),
        sources: vec!["/data".into()],
    })
}

fn register_node(users: &[&str], images: bool) -> Command {
    let mut spec = make::node("n1", 4);
    spec.admission = NodeAdmission {
        users: users.iter().map(ToString::to_string).collect(),
        abilities: AgentCapabilities {
            files: true,
            images,
            datasets: true,
            services: true,
            scripts: false,
        },
        ..NodeAdmission::default()
    };
    Command::RegisterNode {
        spec: spec.into(),
        incarnation: 1,
    }
}

fn submit(user: &str, image: Option<&str>) -> Command {
    let environment = image.map(|source| {
        let image = Some(ContainerImage {
            source: source.into(),
            pinned: String::new(),
            mounts: Vec::new(),
        });
        Arc::new(JobEnvironment {
            image,
            ..JobEnvironment::default()
        })
    });
    make::submit(
        make::key(NOW, 1),
        JobSpec {
            user: user.into(),
            setup: environment,
            ..make::job("j", 1)
        },
    )
}

/// Applies a command and returns whether it was accepted. Also round-trips the log entry and the state through their
/// codecs.
pub(crate) fn commit(state: &mut State, command: Command) -> bool {
    let bytes = encode_entry(&make::entry(NOW, vec![command]), RecordLayout::Growing);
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

pub(crate) fn build_state(version: u32, commands: impl IntoIterator<Item = Command>) -> State {
    let mut state = State::new();
    for command in [Command::SetClusterVersion { version }]
        .into_iter()
        .chain(commands)
    {
        assert!(commit(&mut state, command.clone()), "{command:?}");
    }
    state
}

fn try_start(state: &mut State) -> bool {
    commit(state, make::start(1, &[0]));
    !state.jobs[&JobId(1)].is_pending()
}

#[test]
fn environment_commands_require_cluster_version_7() {
    for command in [
        change_secret("KEY", Some(1), None),
        report_datasets(),
        submit("ada", Some("docker://a")),
    ] {
        assert_eq!(command.since(), 7, "{command:?}");
    }
}

#[test]
fn resealing_does_not_overwrite_concurrent_change() {
    for (concurrent, expected) in [(Some(1), Some(9)), (Some(2), Some(2)), (None, None)] {
        let state = build_state(
            7,
            [
                change_secret("KEY", Some(1), None),
                change_secret("KEY", concurrent, None),
                change_secret("KEY", Some(9), Some(1)),
            ],
        );
        assert_eq!(
            state
                .secrets
                .values()
                .next()
                .map(|secret| secret.sealed.0[0]),
            expected
        );
    }
}

#[test]
fn user_at_secret_limit_can_update_existing_secrets() {
    let mut state = build_state(
        7,
        (0..100).map(|n| change_secret(&format!("K{n}"), Some(1), None)),
    );
    assert!(!commit(&mut state, change_secret("MORE", Some(1), None)));
    assert!(commit(&mut state, change_secret("K0", Some(2), None)));
}

#[test]
fn first_image_import_result_wins() {
    for has_runtime in [true, false] {
        let mut state = build_state(
            7,
            [
                register_node(&[], has_runtime),
                report_datasets(),
                submit("ada", Some("docker://a")),
            ],
        );
        assert!(state.importing.contains(&JobId(1)));
        let mut failed = state.clone();
        commit(&mut failed, image_imported(Err("no such tag")));
        assert!(failed.jobs.is_empty() && failed.importing.is_empty());
        commit(&mut state, image_imported(Ok("/image")));
        commit(&mut state, image_imported(Err("no such tag")));
        assert_eq!(try_start(&mut state), has_runtime);
    }
}

#[test]
fn single_user_node_admits_only_that_user_in_any_order() {
    for user in ["ada", "bob"] {
        let node = register_node(&["ada"], false);
        let job = submit(user, None);
        for commands in [[node.clone(), job.clone()], [job, node]] {
            assert_eq!(try_start(&mut build_state(7, commands)), user == "ada");
        }
    }
}
