//! Tests of how a task starts: its working directory, standard input from older clients, a home directory that hangs,
//! and the supervisor for watched checkpoints.

use std::path::Path;
use std::sync::Arc;

use berth_agent_protocol::{LaunchTask, TaskEvent};
use berth_fake_host::mount::HangingMount;
use berth_proto::env_vars;
use berth_proto::v1::input_client::InputClient;
use berth_proto::v1::{InputPiece, LogStream, ReadLog};
use berth_types::{CheckpointWatch, TaskKey};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use crate::harness::{FakeMaster, TestNode, key, shell, until};

fn shell_with_env(key: TaskKey, script: &str, name: &str, value: &str) -> LaunchTask {
    let mut launch = shell(key, script);
    Arc::make_mut(&mut launch.env).insert(name.to_owned(), value.to_owned());
    launch
}

#[tokio::test(flavor = "multi_thread")]
async fn task_starts_in_callers_directory_if_it_exists() {
    let master = FakeMaster::start().await;
    let node = TestNode::start(&[&master.address]);
    let caller_dir = node.dir.path().join("here");
    std::fs::create_dir(&caller_dir).unwrap();
    let caller_dir = caller_dir.canonicalize().unwrap();
    let with_dir = key(1, 1, 0);
    let without_dir = key(2, 1, 0);
    let pwd_from = |task, dir: &str| shell_with_env(task, "pwd", env_vars::SUBMIT_DIR, dir);
    master
        .launch([
            pwd_from(with_dir, caller_dir.to_str().unwrap()),
            pwd_from(without_dir, "/absent/here"),
        ])
        .await;

    assert_eq!(master.wait_ended(with_dir).await.code, 0);
    assert_eq!(Path::new(node.stdout(with_dir).trim()), caller_dir);

    // Without that directory, the task warns and starts in its own.
    assert_eq!(master.wait_ended(without_dir).await.code, 0);
    let task_dir = node.task_file(without_dir, "").canonicalize().unwrap();
    assert_eq!(Path::new(node.stdout(without_dir).trim()), task_dir);
    let stderr = std::fs::read_to_string(node.task_file(without_dir, "stderr.log")).unwrap();
    assert!(
        stderr.contains("this node cannot use /absent/here"),
        "{stderr}"
    );
}

/// Polls for the address that accepts the task's input, and the secret that it requires. Request ids from `first_id`
/// upwards must be unused, because the fake master keeps earlier replies.
async fn input_endpoint(master: &FakeMaster, task: TaskKey, first_id: u64) -> (String, String) {
    for request_id in first_id.. {
        master.read_log(ReadLog {
            request_id,
            key: Some((&task).into()),
            stream: LogStream::Input as i32,
            credit_bytes: 1 << 20,
            ..ReadLog::default()
        });
        let bytes = master.wait_for_log("the input endpoint", |logs| {
            let chunks = || logs.iter().filter(|log| log.request_id == request_id);
            let has_ended = chunks().any(|log| log.eof);
            has_ended.then(|| chunks().flat_map(|log| log.data.to_vec()).collect())
        });
        let text = String::from_utf8(bytes.await).unwrap();
        if let Some((address, secret)) = text.trim().split_once(' ') {
            return (address.to_owned(), secret.to_owned());
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    unreachable!("the range of request ids is unbounded")
}

#[tokio::test(flavor = "multi_thread")]
async fn legacy_input_needs_its_secret_and_survives_agent_restart() {
    // Input shares the listener for checkpoint copies. If that is off, the agent opens one on demand.
    for copies_section in ["", "[copies]\nlisten = 'off'\n"] {
        // With an address other than 127.0.0.1, the client connects only if the agent binds the one it advertises.
        check_legacy_input(&format!("address = '127.0.0.11'\n{copies_section}")).await;
    }
}

async fn check_legacy_input(config: &str) {
    let master = FakeMaster::start().await;
    let mut node = TestNode::start_with(&[&master.address], config);
    let task = key(1, 1, 0);
    master
        .launch([shell_with_env(task, "cat", env_vars::INPUT, "1")])
        .await;
    let (address, secret) = input_endpoint(&master, task, 1).await;
    let chunk = |offset, text: &'static str| InputPiece {
        secret: secret.clone(),
        offset,
        data: text.into(),
        last: false,
    };
    let last_chunk = |offset, text| InputPiece {
        last: true,
        ..chunk(offset, text)
    };
    let connect = |address: String| InputClient::connect(format!("http://{address}"));
    let mut client = connect(address).await.unwrap();

    // A secret with the right job and epoch but the wrong random part is refused.
    let wrong_secret = InputPiece {
        secret: "1.1.guess".into(),
        ..last_chunk(0, "no")
    };
    let refused = client.write(tokio_stream::iter([wrong_secret])).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);

    // The agent restarts in the middle of a stream.
    let (sender, stream) = tokio::sync::mpsc::channel(1);
    let mut writer = client.clone();
    let interrupted = tokio::spawn(async move { writer.write(ReceiverStream::new(stream)).await });
    sender.send(chunk(0, "first\n")).await.unwrap();
    until("the first line", || node.stdout(task) == "first\n").await;
    node.kill_agent();
    interrupted.abort();
    node.start_agent();
    master.registration(1).await;

    // The client asks for the address again and resends from the start, but the task sees each byte only once.
    let (address, _) = input_endpoint(&master, task, 1_000_000).await;
    let mut client = connect(address).await.unwrap();
    let head = "first\nsec";
    let resent = [chunk(0, head), last_chunk(head.len() as u64, "ond\n")];
    let response = client.write(tokio_stream::iter(resent)).await.unwrap();
    assert_eq!(response.into_inner().bytes, "first\nsecond\n".len() as u64);
    assert_eq!(master.wait_ended(task).await.code, 0);
    assert_eq!(node.stdout(task), "first\nsecond\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_home_directory_blocks_only_its_tasks() {
    let master = FakeMaster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("home");
    let mount = HangingMount::new(&home).unwrap();
    std::os::unix::fs::symlink("/bin/sh", home.join("sh")).unwrap();
    // This command never runs: it only collects the environment that the mount needs.
    let mut agent = std::process::Command::new("agent");
    mount.attach_to(&mut agent).unwrap();
    let env: Vec<(&str, &Path)> = agent
        .get_envs()
        .map(|(name, value)| (name.to_str().unwrap(), Path::new(value.unwrap())))
        .collect();
    let _node = TestNode::start_in(dir, &[&master.address], "", &env);

    // Two tasks block while the agent looks for `sh` on the hung mount.
    let late = key(1, 1, 0);
    let cancelled = key(2, 1, 0);
    let other = key(3, 1, 0);
    let at_home = |task| shell_with_env(task, "exit 5", "PATH", home.to_str().unwrap());
    master.launch([at_home(late), at_home(cancelled)]).await;
    until("the search for the program", || mount.has_blocked_call()).await;

    // Meanwhile, other tasks run, and a blocked one can be cancelled.
    master.launch([shell(other, "exit 7")]).await;
    assert_eq!(master.wait_ended(other).await.code, 7);
    master.tombstone(cancelled).await;
    let reason = master.wait_ended(cancelled).await.reason;
    assert!(reason.starts_with("never started"), "{reason}");

    // The remaining task starts once the mount responds.
    mount.resume().unwrap();
    assert_eq!(master.wait_ended(late).await.code, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn watched_checkpoints_are_supervised_and_need_python() {
    let master = FakeMaster::start().await;
    let _node = TestNode::start(&[&master.address]);
    let with_watch = |mut launch: LaunchTask| {
        launch.watch = Some(Arc::new(CheckpointWatch {
            // The apostrophe would break if the pattern passed through a shell unquoted.
            pattern: "it's-*".into(),
            complete: "done".into(),
        }));
        launch
    };
    let saving_task = key(1, 1, 0);
    let no_python = key(2, 1, 0);
    let script = "mkdir \"it's-5\" && cd it*5 && echo 5 > weights && touch done && sleep 1000";
    let without_python = shell_with_env(no_python, "true", "PATH", "/absent");
    master
        .launch([shell(saving_task, script), without_python].map(with_watch))
        .await;

    // The supervisor notices the checkpoint, although the script never reports it.
    let verified =
        |event: &TaskEvent| matches!(event, TaskEvent::CheckpointVerified { .. }).then_some(());
    master.wait_for_event("a checkpoint", verified).await;

    // The supervisor is a Python script, so even `true` cannot start without an interpreter.
    let exit = master.wait_ended(no_python).await;
    assert_eq!(exit.code, 127, "command not found");
    assert!(exit.reason.contains("needs python3 on n1"), "{exit:?}");
}
