//! Notifications reach a webhook and a mail program, including across a failover.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use berth_tests::{ClusterOptions, MasterSettings, TestCluster};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Answers requests with `status`, and yields each one's `webhook-id`, body and response status.
fn start_webhook(
    listener: TcpListener,
    status: Arc<AtomicU16>,
) -> mpsc::Receiver<(String, Value, u16)> {
    let (sender, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let lines = reader.by_ref().lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let header = |name| head.iter().find_map(|line| line.strip_prefix(name));
            let length = header("content-length: ").map_or(0, |text| text.parse().unwrap());
            let status = status.load(Ordering::SeqCst);
            // A leader may be killed in the middle of a request.
            if let Ok(body) = serde_json::from_reader(reader.take(length)) {
                let _ = write!(&stream, "HTTP/1.1 {status} \r\ncontent-length: 0\r\n\r\n");
                let _ = sender.send((header("webhook-id: ").unwrap().to_owned(), body, status));
            }
        }
    });
    requests
}

/// Starts a cluster whose user subscribes to failure and node notifications, by both webhook and mail.
async fn subscribed_cluster(origin: &str, sendmail: &Path, short_detectors: bool) -> TestCluster {
    std::fs::write(sendmail, "#!/bin/sh\n{ echo \"$@\"; cat; } >> \"$0.out\"\n").unwrap();
    std::fs::set_permissions(sendmail, PermissionsExt::from_mode(0o755)).unwrap();
    let settings = MasterSettings {
        extra_toml: format!("[messages]\nhosts = [{origin:?}]\nmail = {sendmail:?}\n"),
        ..MasterSettings::default()
    };
    let options = ClusterOptions {
        agents: 1,
        settings,
        short_detectors,
        ..ClusterOptions::default()
    };
    let cluster = TestCluster::start(options).await.unwrap();
    let hook = format!("{origin}/secret");
    let args = [
        "notify",
        "set",
        "--on",
        "failure,nodes",
        "--to",
        &hook,
        "--to",
        "ada@example.org",
    ];
    cluster.berth(&args).await.unwrap().ok().unwrap();
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notification_survives_failover_and_failing_receiver() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
    let status = Arc::new(AtomicU16::new(503));
    let mail_dir = tempfile::tempdir().unwrap();
    let requests = start_webhook(listener, Arc::clone(&status));
    let sendmail = mail_dir.path().join("sendmail");
    let mut cluster = subscribed_cluster(&origin, &sendmail, true).await;
    let disallowed = ["notify", "set", "--to", "http://127.0.0.1:1/"];
    let refused = cluster.berth(&disallowed).await.unwrap();
    assert!(refused.stderr.contains("messages.hosts"), "{refused:?}");

    cluster.berth(&["run", "true"]).await.unwrap();
    let failing_run = ["run", "--name", "<!channel>", "false"];
    assert_eq!(cluster.berth(&failing_run).await.unwrap().code, Some(1));
    let (id, body, _) = requests.recv_timeout(TIMEOUT).unwrap();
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
    let mut received = std::iter::from_fn(|| requests.recv_timeout(TIMEOUT).ok());
    assert_eq!(
        received.find(|request| request.2 == 204),
        Some((id.clone(), body, 204))
    );

    cluster.kill_node(0);
    let next = received.find(|request| request.0 != id).unwrap();
    assert_eq!(next.1["berth"]["kind"], "node.lost");
    let tested = cluster.berth(&["notify", "test"]).await.unwrap();
    assert_eq!(
        tested.ok().unwrap(),
        "the test notification was delivered\n"
    );
    let mails = std::fs::read_to_string(sendmail.with_extension("out")).unwrap();
    let expected = "-i -- ada@example.org\nTo: ada@example.org\nSubject: Berth: job 2 `<!channel>`";
    // The killed leader may already have begun to send this mail.
    assert!(mails.contains(expected), "{mails}");
    let output = cluster.berth(&["notify"]).await.unwrap().stdout;
    assert!(
        output.contains(&origin) && !output.contains("secret"),
        "{output}"
    );
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn sweep_notification_names_failed_parameters_and_error() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let origin = format!("http://{}", listener.local_addr().unwrap());
        let requests = start_webhook(listener, Arc::new(AtomicU16::new(204)));
        let dir = tempfile::tempdir().unwrap();
        let cluster = subscribed_cluster(&origin, &dir.path().join("sendmail"), false).await;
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
        let (_, body, _) = requests.recv_timeout(TIMEOUT).unwrap();
        assert_eq!(
            body["berth"]["text"],
            "job 1 `sweep` failed: 1 completed, 1 failed; failed: 1_1 (lr=0.5)\n1_1, rank 0: ValueError: diverged"
        );
    }
}
