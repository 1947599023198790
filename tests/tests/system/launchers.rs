//! Launchers whose examples need nothing installed. See `frameworks` for the others.

use berth_tests::examples::{self, FrameworkExample};

use crate::harness::{run_cli, run_ok};

pub(crate) async fn run_example(name: &str) {
    let example = FrameworkExample::by_name(name).unwrap();
    let mut cluster = example.start_cluster().await.unwrap();
    let result = example.start_and_cancel(&cluster).await;
    cluster.keep_on_error(result).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hadoop() {
    run_example("hadoop").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_defined_launcher_runs_without_rebuild() {
    let cluster = examples::start_cluster().await.unwrap();
    let write = |name: &str, text: &str| std::fs::write(cluster.dir().join(name), text).unwrap();
    write(
        "mailbox.toml",
        r#"
about = "A server for files on the first worker, from which the others read"
first = "cd $BERTH_TASK_DIR && echo hello > letter && exec python3 -m http.server --bind $MASTER_ADDR $MASTER_PORT"
each = """
[ $RANK = 0 ] || {
  python3 -c "import urllib.request as r; print(r.urlopen('http://$MASTER_ADDR:$MASTER_PORT/letter').read())"
  sleep infinity
}
"""
command = "echo {cpus} && {command}"
"#,
    );
    write(
        "job.toml",
        "launcher = \"./mailbox.toml\"\ncommand = \"sleep 3; exit 7\"\nworkers = 2\ncpus = 2\nrestart = { max_restarts = 0 }\n",
    );
    let file = cluster.dir().join("job.toml").display().to_string();
    let result = run_cli(&cluster, &["submit", "--wait", &file]).await;
    // The job exits with its command's code.
    assert_eq!(result.code, Some(7), "{result:?}");
    let server = run_cli(&cluster, &["logs", "job", "--rank", "0"]).await;
    // The launcher's command echoes `{cpus}`.
    assert!(server.stdout.contains("2\n"), "{server:?}");
    let reader = run_cli(&cluster, &["logs", "job", "--rank", "1"]).await;
    assert_eq!(reader.stdout, "b'hello\\n'\n");
}

/// The job must complete although `files` and the second worker of `client` never exit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_start_in_order_under_their_own_launchers() {
    let cluster = examples::start_cluster().await.unwrap();
    let launcher = r#"
about = "A head that waits for one worker"
first = "sleep infinity"
ready = "true"
each = "touch joined-$RANK; sleep infinity"
command = "until [ -e joined-1 ]; do sleep 0.1; done; {command}"
"#;
    let job = r#"
work_dir = "."
restart.max_restarts = 0
[[groups]]
name = "download"
command = "sleep 1; mkdir model; echo weights-$WORLD_SIZE > model/file"
[[groups]]
name = "files"
command = "cd model && exec python3 -m http.server --bind $BERTH_ADDRESS $BERTH_PORT"
after = "download"
ready = "/file"
[[groups]]
name = "client"
launcher = "./head.toml"
workers = 2
after = "files"
env.URL = "http://$BERTH_ROLE_FILES_ADDR/file"
command = """python3 -c "import urllib.request as r; r.urlretrieve('$URL', 'got-$RANK-of-$WORLD_SIZE'); print('fetched')" """
"#;
    let file = cluster.dir().join("job.toml");
    std::fs::write(cluster.dir().join("head.toml"), launcher).unwrap();
    std::fs::write(&file, job).unwrap();
    run_ok(&cluster, &["submit", file.to_str().unwrap()]).await;

    // Ranks count across roles, so rank 2 is the first worker of `client`.
    let followed = run_cli(&cluster, &["logs", "1", "--rank=2", "--follow"]).await;
    assert!(format!("{followed:?}").contains("fetched"), "{followed:?}");
    let result = run_cli(&cluster, &["wait", "1"]).await;
    assert_eq!(result.code, Some(0), "{result:?}");
    let read = |name: &str| std::fs::read_to_string(cluster.dir().join(name)).ok();
    // Within a role, `RANK` and `WORLD_SIZE` count only that role. Only its first worker runs the command.
    assert_eq!(read("got-0-of-2").as_deref(), Some("weights-1\n"));
    assert_eq!(read("got-1-of-2"), None);
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn watched_checkpoint_survives_loss_of_node_and_files() {
        let example = FrameworkExample::by_name("watched").unwrap();
        let mut cluster = example.start_cluster().await.unwrap();
        let result = example.run(&mut cluster).await;
        cluster.keep_on_error(result).unwrap();
    }
}
