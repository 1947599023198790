//! Tasks of `berth run`: where they start, and what they read from an older `berth`.

use std::path::Path;
use std::sync::Arc;

use berth_agent_protocol::{LaunchTask, TaskEvent};
use berth_fake_host::mount::HangingMount;
use berth_proto::env_vars;
use berth_proto::v1::input_client::InputClient;
use berth_proto::v1::{InputPiece, LogStream, ReadLog};
use berth_types::{TaskKey, Watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use crate::harness::{FakeMaster, Node, key, shell, until};

fn told(key: TaskKey, script: &str, name: &str, value: &str) -> LaunchTask {
    let mut launch = shell(key, script);
    Arc::make_mut(&mut launch.env).insert(name.to_owned(), value.to_owned());
    launch
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_starts_where_it_was_called_if_it_can() {
    let master = FakeMaster::start().await;
    let node = Node::start(&[&master.address]);
    let here = node.dir.path().join("here");
    std::fs::create_dir(&here).unwrap();
    let (here, absent) = (here.canonicalize().unwrap(), "/absent/here");
    let (found, lost) = (key(1, 1, 0), key(2, 1, 0));
    master
        .launch([
            told(found, "pwd", env_vars::DIRECTORY, here.to_str().unwrap()),
            told(lost, "pwd", env_vars::DIRECTORY, absent),
        ])
        .await;
    assert_eq!(master.ended(found).await.code, 0);
    assert_eq!(master.ended(lost).await.code, 0);
    assert_eq!(Path::new(node.stdout(found).trim()), here);
    let own = node.task_file(lost, "").canonicalize().unwrap();
    assert_eq!(Path::new(node.stdout(lost).trim()), own);
    let said = std::fs::read_to_string(node.task_file(lost, "stderr.log")).unwrap();
    assert!(said.contains("this node cannot use /absent/here"), "{said}");
}

/// Where the task takes its input, and the word that it wants.
async fn place(master: &FakeMaster, task: TaskKey, first_id: u64) -> (String, String) {
    for request_id in first_id.. {
        master.read_log(ReadLog {
            request_id,
            key: Some((&task).into()),
            stream: LogStream::Input as i32,
            credit_bytes: 1 << 20,
            ..ReadLog::default()
        });
        let text = master.log("where input is taken", |logs| {
            let own = || logs.iter().filter(|l| l.request_id == request_id);
            let ended = own().any(|l| l.eof);
            ended.then(|| own().flat_map(|l| l.data.to_vec()).collect::<Vec<u8>>())
        });
        let text = String::from_utf8(text.await).unwrap();
        if let Some((address, secret)) = text.trim().split_once(' ') {
            return (address.to_owned(), secret.to_owned());
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    unreachable!("there are enough numbers")
}

#[tokio::test(flavor = "multi_thread")]
async fn input_of_an_older_caller_arrives_once_and_outlives_the_agent() {
    for config in ["", "[copies]\nlisten = 'off'\n"] {
        sends_as_an_older_caller(&format!("address = '127.0.0.11'\n{config}")).await;
    }
}

async fn sends_as_an_older_caller(config: &str) {
    let master = FakeMaster::start().await;
    let mut node = Node::start_with(&[&master.address], config);
    let task = key(1, 1, 0);
    master
        .launch([told(task, "cat", env_vars::INPUT, "1")])
        .await;
    let (address, secret) = place(&master, task, 1).await;
    let piece = |offset, text: &'static str, last| InputPiece {
        secret: secret.clone(),
        offset,
        data: text.into(),
        last,
    };
    let client = InputClient::connect(format!("http://{address}")).await;
    let mut client = client.unwrap();
    let stranger = InputPiece {
        secret: "1.1.guess".into(),
        ..piece(0, "no", true)
    };
    let refused = client.write(tokio_stream::iter([stranger])).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);

    let (pieces, stream) = tokio::sync::mpsc::channel(1);
    let mut other = client.clone();
    let broken = tokio::spawn(async move { other.write(ReceiverStream::new(stream)).await });
    pieces.send(piece(0, "first\n", false)).await.unwrap();
    until("the first line", || node.stdout(task) == "first\n").await;
    node.kill_agent();
    broken.abort();
    node.start_agent();
    master.registration(1).await;
    // After a break it asks for the address again, and sends from the start.
    let (address, _) = place(&master, task, 1_000_000).await;
    let client = InputClient::connect(format!("http://{address}")).await;
    let mut client = client.unwrap();
    let again = [piece(0, "first\nsec", false), piece(9, "ond\n", true)];
    let taken = client.write(tokio_stream::iter(again)).await.unwrap();
    assert_eq!(taken.into_inner().bytes, 13);
    assert_eq!(master.ended(task).await.code, 0);
    assert_eq!(node.stdout(task), "first\nsecond\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_home_that_hangs_stops_its_own_tasks_alone() {
    let master = FakeMaster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("home");
    let mount = HangingMount::new(&home).unwrap();
    std::os::unix::fs::symlink("/bin/sh", home.join("sh")).unwrap();
    let mut agent = std::process::Command::new("agent");
    mount.hold(&mut agent).unwrap();
    let env: Vec<(&str, &Path)> = agent
        .get_envs()
        .map(|(name, value)| (name.to_str().unwrap(), Path::new(value.unwrap())))
        .collect();
    let _node = Node::start_in(dir, &[&master.address], "", &env);
    let (late, cancelled, other) = (key(1, 1, 0), key(2, 1, 0), key(3, 1, 0));
    let at_home = |task| told(task, "exit 5", "PATH", home.to_str().unwrap());
    master.launch([at_home(late), at_home(cancelled)]).await;
    until("the search for the program", || mount.is_awaited()).await;

    master.launch([shell(other, "exit 7")]).await;
    assert_eq!(master.ended(other).await.code, 7);
    master.tombstone(cancelled).await;
    let reason = master.ended(cancelled).await.reason;
    assert!(reason.starts_with("never started"), "{reason}");
    mount.go_on().unwrap();
    assert_eq!(master.ended(late).await.code, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_agent_starts_the_supervisor_of_watched_checkpoints() {
    let master = FakeMaster::start().await;
    let _node = Node::start(&[&master.address]);
    let watched = |mut launch: LaunchTask| {
        launch.watch = Some(Arc::new(Watch {
            pattern: "it's-*".into(),
            complete: "done".into(),
        }));
        launch
    };
    let (saves, no_python) = (key(1, 1, 0), key(2, 1, 0));
    let script = "mkdir \"it's-5\" && cd it*5 && echo 5 > weights && touch done && sleep 1000";
    let without = told(no_python, "true", "PATH", "/absent");
    master
        .launch([shell(saves, script), without].map(watched))
        .await;
    let verified =
        |event: &TaskEvent| matches!(event, TaskEvent::CheckpointVerified { .. }).then_some(());
    master.event("a checkpoint", verified).await;
    let exit = master.ended(no_python).await;
    assert_eq!(exit.code, 127);
    assert!(exit.reason.contains("needs python3 on n1"), "{exit:?}");
}
