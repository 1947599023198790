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

use crate::harness::{run_cli, run_ok};

const TIMEOUT: Duration = Duration::from_secs(60);
const HTTP_NO_CONTENT: u16 = 204;
const HTTP_UNAVAILABLE: u16 = 503;

struct WebhookRequest {
    /// The `webhook-id` header.
    id: String,
    body: Value,
    /// The status of the response.
    status: u16,
}

/// Starts a server that answers with `status`. Returns its origin and the requests that it receives.
fn start_webhook(status: Arc<AtomicU16>) -> (String, mpsc::Receiver<WebhookRequest>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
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
                let id = header("webhook-id: ").unwrap().to_owned();
                let _ = sender.send(WebhookRequest { id, body, status });
            }
        }
    });
    (origin, requests)
}

/// Starts a cluster whose user subscribes to failure and node notifications, by both webhook and mail.
/// Writes a fake `sendmail`, which appends its arguments and input to `sendmail.out`.
async fn subscribed_cluster(
    origin: &str,
    sendmail: &Path,
    production_timeouts: bool,
) -> TestCluster {
    std::fs::write(sendmail, "#!/bin/sh\n{ echo \"$@\"; cat; } >> \"$0.out\"\n").unwrap();
    std::fs::set_permissions(sendmail, PermissionsExt::from_mode(0o755)).unwrap();
    let settings = MasterSettings {
        extra_toml: format!("[messages]\nhosts = [{origin:?}]\nmail = {sendmail:?}\n"),
        ..MasterSettings::default()
    };
    let options = ClusterOptions {
        agents: 1,
        settings,
        production_timeouts,
        ..ClusterOptions::default()
    };
    let cluster = TestCluster::start(options).await.unwrap();
    let hook = format!("{origin}/secret");
    let mut args = vec!["notify", "set", "--on", "failure,nodes"];
    args.extend(["--to", &hook, "--to", "ada@example.org"]);
    run_ok(&cluster, &args).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notification_survives_failover_and_failing_receiver() {
    let status = Arc::new(AtomicU16::new(HTTP_UNAVAILABLE));
    let (origin, requests) = start_webhook(Arc::clone(&status));
    let mail_dir = tempfile::tempdir().unwrap();
    let sendmail = mail_dir.path().join("sendmail");
    let production_timeouts = true;
    let mut cluster = subscribed_cluster(&origin, &sendmail, production_timeouts).await;
    // Webhooks may only go to the configured hosts.
    let disallowed = ["notify", "set", "--to", "http://127.0.0.1:1/"];
    let refused = run_cli(&cluster, &disallowed).await;
    assert!(refused.stderr.contains("messages.hosts"), "{refused:?}");

    // Job 1 succeeds, which sends nothing. Job 2 fails, and its name must be escaped, or Slack would alert everyone.
    run_cli(&cluster, &["run", "true"]).await;
    let failing_run = ["run", "--name", "<!channel>", "false"];
    assert_eq!(run_cli(&cluster, &failing_run).await.code, Some(1));
    let first = requests.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(first.body["berth"]["kind"], "job.failed");
    assert_eq!(first.body["berth"]["job"], "2");
    let text = first.body["text"].as_str().unwrap();
    assert!(text.contains("&lt;!channel&gt;"), "{text}");

    // The receiver has refused every delivery so far, so the next leader must send the same notification again.
    let leader = cluster.client().unwrap().leader().await.unwrap();
    cluster.kill_master(leader);
    status.store(HTTP_NO_CONTENT, Ordering::SeqCst);
    let mut received = std::iter::from_fn(|| requests.recv_timeout(TIMEOUT).ok());
    let delivered = received
        .find(|request| request.status == HTTP_NO_CONTENT)
        .expect("the new leader must retry the notification");
    assert_eq!(delivered.id, first.id);
    assert_eq!(delivered.body, first.body);

    cluster.kill_node(0);
    let next = received.find(|request| request.id != first.id).unwrap();
    assert_eq!(next.body["berth"]["kind"], "node.lost");

    let tested = run_ok(&cluster, &["notify", "test"]).await;
    assert_eq!(tested, "the test notification was delivered\n");
    let mails = std::fs::read_to_string(sendmail.with_extension("out")).unwrap();
    let expected = "-i -- ada@example.org\nTo: ada@example.org\nSubject: Berth: job 2 `<!channel>`";
    // The killed leader may already have begun to send this mail.
    assert!(mails.contains(expected), "{mails}");
    // A webhook's path may be a secret, so only its origin is shown.
    let output = run_cli(&cluster, &["notify"]).await.stdout;
    assert!(
        output.contains(&origin) && !output.contains("secret"),
        "{output}"
    );
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn sweep_notification_names_failed_parameters_and_error() {
        let (origin, requests) = start_webhook(Arc::new(AtomicU16::new(HTTP_NO_CONTENT)));
        let dir = tempfile::tempdir().unwrap();
        let sendmail = dir.path().join("sendmail");
        let production_timeouts = false;
        let cluster = subscribed_cluster(&origin, &sendmail, production_timeouts).await;
        let file = dir.path().join("sweep.toml");
        let job = "command = '[ {lr} = 0.1 ] || { echo ValueError: diverged; echo closing >&2; exit 1; }'\n\
                   parameters.lr = [0.1, 0.5]\nrestart.max_restarts = 0";
        std::fs::write(&file, job).unwrap();
        run_ok(&cluster, &["submit", file.to_str().unwrap()]).await;
        let body = requests.recv_timeout(TIMEOUT).unwrap().body;
        assert_eq!(
            body["berth"]["text"],
            "job 1 `sweep` failed: 1 completed, 1 failed; failed: 1_1 (lr=0.5)\n1_1, rank 0: ValueError: diverged"
        );
    }
}
