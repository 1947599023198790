//! Messages reach a webhook and a mail program, whoever leads.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use berth_tests::{Cluster, Plan, Settings};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(60);

/// Each request's `webhook-id` and body, with the status that it got.
fn receive(listener: TcpListener, status: Arc<AtomicU16>) -> mpsc::Receiver<(String, Value, u16)> {
    let (tell, told) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let lines = reader.by_ref().lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let header = |name| head.iter().find_map(|line| line.strip_prefix(name));
            let length = header("content-length: ").map_or(0, |text| text.parse().unwrap());
            let status = status.load(Ordering::SeqCst);
            // A leader may be killed in the middle of a request.
            if let Ok(body) = serde_json::from_reader(reader.take(length)) {
                let _ = write!(&stream, "HTTP/1.1 {status} \r\ncontent-length: 0\r\n\r\n");
                let _ = tell.send((header("webhook-id: ").unwrap().to_owned(), body, status));
            }
        }
    });
    told
}

/// A cluster whose user is told of failures and nodes, at both.
async fn subscribed(origin: &str, sendmail: &Path, short_detectors: bool) -> Cluster {
    std::fs::write(sendmail, "#!/bin/sh\n{ echo \"$@\"; cat; } >> \"$0.out\"\n").unwrap();
    std::fs::set_permissions(sendmail, PermissionsExt::from_mode(0o755)).unwrap();
    let settings = Settings {
        tables: format!("[messages]\nhosts = [{origin:?}]\nmail = {sendmail:?}\n"),
        ..Settings::default()
    };
    let plan = Plan {
        agents: 1,
        settings,
        short_detectors,
        ..Plan::default()
    };
    let cluster = Cluster::start(plan).await.unwrap();
    let hook = format!("{origin}/secret");
    let set = [
        "notify",
        "set",
        "--on",
        "failure,nodes",
        "--to",
        &hook,
        "--to",
        "ada@example.org",
    ];
    cluster.berth(&set).await.unwrap().ok().unwrap();
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_outlives_its_leader_and_a_receiver_that_fails() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
    let (status, post) = (Arc::new(AtomicU16::new(503)), tempfile::tempdir().unwrap());
    let (told, sendmail) = (
        receive(listener, Arc::clone(&status)),
        post.path().join("sendmail"),
    );
    let mut cluster = subscribed(&origin, &sendmail, true).await;
    let elsewhere = ["notify", "set", "--to", "http://127.0.0.1:1/"];
    let refused = cluster.berth(&elsewhere).await.unwrap();
    assert!(refused.err.contains("messages.hosts"), "{refused:?}");

    cluster.berth(&["run", "true"]).await.unwrap();
    let fails = ["run", "--name", "<!channel>", "false"];
    assert_eq!(cluster.berth(&fails).await.unwrap().code, Some(1));
    let (id, body, _) = told.recv_timeout(SOON).unwrap();
    assert_eq!(
        [&body["berth"]["kind"], &body["berth"]["job"]],
        ["job.failed", "2"]
    );
    assert!(
        body["text"].as_str().unwrap().contains("&lt;!channel&gt;"),
        "{body}"
    );
    let leader = cluster.client().unwrap().leader().await.unwrap();
    cluster.kill_master(leader);
    status.store(204, Ordering::SeqCst);
    let mut all = std::iter::from_fn(|| told.recv_timeout(SOON).ok());
    assert_eq!(all.find(|one| one.2 == 204), Some((id.clone(), body, 204)));

    cluster.kill_node(0);
    let next = all.find(|one| one.0 != id).unwrap();
    assert_eq!(next.1["berth"]["kind"], "node.lost");
    let tested = cluster.berth(&["notify", "test"]).await.unwrap();
    assert_eq!(
        tested.ok().unwrap(),
        "the test notification was delivered\n"
    );
    let mails = std::fs::read_to_string(sendmail.with_extension("out")).unwrap();
    let first = "-i -- ada@example.org\nTo: ada@example.org\nSubject: Berth: job 2 `<!channel>`";
    // The killed leader may have begun to send it.
    assert!(mails.contains(first), "{mails}");
    let shown = cluster.berth(&["notify"]).await.unwrap().out;
    assert!(
        shown.contains(&origin) && !shown.contains("secret"),
        "{shown}"
    );
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_sweep_names_the_values_and_the_error_of_what_has_failed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let origin = format!("http://{}", listener.local_addr().unwrap());
        let (told, dir) = (
            receive(listener, Arc::new(AtomicU16::new(204))),
            tempfile::tempdir().unwrap(),
        );
        let cluster = subscribed(&origin, &dir.path().join("sendmail"), false).await;
        let file = dir.path().join("sweep.toml");
        let job = "command = '[ {lr} = 0.1 ] || { echo ValueError: diverged; echo closing >&2; exit 1; }'\n\
                   parameters.lr = [0.1, 0.5]\nrestart.max_restarts = 0";
        std::fs::write(&file, job).unwrap();
        cluster
            .berth(&["submit", file.to_str().unwrap()])
            .await
            .unwrap()
            .ok()
            .unwrap();
        let (_, body, _) = told.recv_timeout(SOON).unwrap();
        assert_eq!(
            body["berth"]["text"],
            "job 1 `sweep` failed: 1 completed, 1 failed; failed: 1_1 (lr=0.5)\n1_1, rank 0: ValueError: diverged"
        );
    }
}
