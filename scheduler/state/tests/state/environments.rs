//! Tests of secrets, image imports and node admission rules, and helpers that commit commands for other tests too.

use std::sync::Arc;

use berth_state::apply::{CommandResult, apply};
use berth_state::codec::{RecordLayout, decode_entry, decode_state, encode_entry, encode_state};
use berth_state::{Command, State};
use berth_types::builds::{BuildFailure, BuildResult, BuildUpdate};
use berth_types::{
    AgentCapabilities, ContainerImage, EnvironmentId, InputUpdate, JobEnvironment, JobId,
    NodeAdmission, NodeId, SecretChange, SecretValue,
};

use crate::make;

pub(crate) const NOW: u64 = 1_800_000_000_000;
/// The first cluster version with secrets, images and datasets.
const VERSION: u32 = 7;
const MAX_SECRETS_PER_USER: usize = 100;

/// Named samples for the golden encoding tests.
pub(crate) fn commands() -> [(&'static str, Command); 7] {
    let build = |update| Command::RecordSupply(InputUpdate::Build(update));
    let node = NodeId(2);
    let environment = EnvironmentId(7);
    let result = BuildResult {
        environment,
        resolution: "pip a==1".into(),
        failure: Some(BuildFailure {
            reason: "no uv".into(),
            node_fault: true,
        }),
    };
    let job = JobId(1);
    [
        ("ChangeSecret", change_secret("KEY", Some(2), Some(1))),
        ("RecordSupply.Imported", image_imported(Ok("/image"))),
        ("RecordSupply.Datasets", report_datasets()),
        (
            "RecordSupply.Build.Start",
            build(BuildUpdate::Start { node, job }),
        ),
        (
            "RecordSupply.Build.Ended",
            build(BuildUpdate::Ended { node, result }),
        ),
        (
            "RecordSupply.Build.Evicted",
            build(BuildUpdate::Evicted { node, environment }),
        ),
        (
            "RecordSupply.Build.Reset",
            build(BuildUpdate::Reset { node, environment }),
        ),
    ]
}

/// Sets a one-byte secret, or deletes it if `sealed` is `None`. With `replaces`, only that value is overwritten.
fn change_secret(name: &str, sealed: Option<u8>, replaces: Option<u8>) -> Command {
    Command::ChangeSecret(SecretChange {
        user: "ada".into(),
        name: name.into(),
        sealed: sealed.map(|byte| SecretValue(vec![byte])),
        replaces: replaces.map(|byte| SecretValue(vec![byte])),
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

fn register_node(users: &[&str], has_runtime: bool) -> Command {
    let mut spec = make::node("n1", 4);
    spec.admission = NodeAdmission {
        users: users.iter().map(ToString::to_string).collect(),
        capabilities: AgentCapabilities {
            files: true,
            images: has_runtime,
            datasets: true,
            services: true,
            scripts: false,
            object_store: false,
            s3_datasets: false,
            builds: false,
            build_requests: false,
        },
        ..NodeAdmission::default()
    };
    make::register(spec, 1)
}

fn submit(user: &str, image: Option<&str>) -> Command {
    let mut spec = make::job("j", 1);
    spec.user = user.into();
    spec.setup = image.map(|source| {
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
    make::submit(make::key(NOW, 1), spec)
}

/// Applies a command and returns whether it was accepted. Also round-trips the log entry and the state through their
/// codecs.
pub(crate) fn commit(state: &mut State, command: Command) -> bool {
    let bytes = encode_entry(&make::entry(NOW, vec![command]), RecordLayout::Growing);
    let entry = decode_entry(&bytes).expect("entry decodes");
    let result = apply(state, 1, &entry).results.remove(0);
    assert_eq!(state.check(), Ok(()));
    let decoded = decode_state(&encode_state(state)).expect("snapshot decodes");
    assert_eq!(decoded, *state);
    !matches!(result, CommandResult::Rejected(_))
}

/// Commits a command that must be accepted.
#[track_caller]
pub(crate) fn accept(state: &mut State, command: Command) {
    assert!(commit(state, command.clone()), "rejected: {command:?}");
}

pub(crate) fn build_state(version: u32, commands: impl IntoIterator<Item = Command>) -> State {
    let mut state = State::new();
    accept(&mut state, Command::SetClusterVersion { version });
    for command in commands {
        accept(&mut state, command);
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
        assert_eq!(command.min_cluster_version(), VERSION, "{command:?}");
    }
}

#[test]
fn resealing_does_not_overwrite_concurrent_change() {
    // Resealing encrypts a secret again, and here replaces the value 1 with 9. Each case has the value that the user
    // sets meanwhile, and the value that remains.
    for (concurrent, expected) in [(Some(1), Some(9)), (Some(2), Some(2)), (None, None)] {
        let mut state = build_state(VERSION, [change_secret("KEY", Some(1), None)]);
        accept(&mut state, change_secret("KEY", concurrent, None));
        accept(&mut state, change_secret("KEY", Some(9), Some(1)));
        let secret = state.secrets.values().next();
        assert_eq!(secret.map(|secret| secret.sealed.0[0]), expected);
    }
}

#[test]
fn user_at_secret_limit_can_update_existing_secrets() {
    let secrets = (0..MAX_SECRETS_PER_USER).map(|n| change_secret(&format!("K{n}"), Some(1), None));
    let mut state = build_state(VERSION, secrets);
    assert!(!commit(&mut state, change_secret("MORE", Some(1), None)));
    accept(&mut state, change_secret("K0", Some(2), None));
}

#[test]
fn first_image_import_result_wins() {
    for has_runtime in [true, false] {
        let node = register_node(&[], has_runtime);
        let job = submit("ada", Some("docker://a"));
        let mut state = build_state(VERSION, [node, report_datasets(), job]);
        assert!(state.importing.contains(&JobId(1)));

        // A failure that arrives first ends the job.
        let mut failed = state.clone();
        commit(&mut failed, image_imported(Err("no such tag")));
        assert!(failed.jobs.is_empty() && failed.importing.is_empty());

        // A failure after a success is ignored. The job still needs a node with a container runtime.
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
            let mut state = build_state(VERSION, commands);
            assert_eq!(try_start(&mut state), user == "ada");
        }
    }
}
