//! Masters keep the job as it was written: workflows, parameters, launchers.

use std::path::Path;

use super::{fails, job_file, json, ok, small, submit};

fn read(dir: &Path, file: &str) -> String {
    std::fs::read_to_string(dir.join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_workflow_is_taken_whole_and_once() {
    let cluster = small().await;
    let client = cluster.client().unwrap();
    let text = "cpus = 0.1\nenv.DATA = 'full'\n[jobs.1]\ncommand = 'sleep 0.3; echo 1 >> order'\n\
        [jobs.2]\ncommand = 'echo 2 $DATA $LR >> order'\nenv.LR = 0.1\nafter = [1]\n";
    let file = job_file(cluster.dir(), "flow.toml", text);
    for (wrong, says) in [
        ("jobs.2.gpus=99", "jobs.2."),
        ("jobs.2.after=nobody", "`nobody`"),
    ] {
        let refused = cluster
            .berth(&["submit", &file, "--set", wrong])
            .await
            .unwrap();
        assert!(
            refused.err.contains("none of its jobs runs") && refused.err.contains(says),
            "{refused:?}"
        );
    }
    assert_eq!(client.jobs(true).await.unwrap(), []);

    // With job 1 of the cluster, which is over.
    ok(&cluster, &["run", "true"]).await;
    let key = berth_tests::client::key();
    ok(&cluster, &["submit", &file, "--key", &key, "--wait"]).await;
    assert_eq!(read(cluster.dir(), "order"), "1\n2 full 0.1\n");
    let again = json(&cluster, &["submit", &file, "--key", &key]).await;
    assert_eq!(
        (&again["duplicate"], &again["jobs"][1]["id"]),
        (&true.into(), &"3".into())
    );
    assert_eq!(client.jobs(true).await.unwrap().len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_means_a_job_of_the_same_user() {
    let cluster = small().await;
    let held =
        |user: &str| format!("name = 'prepare'\nuser = '{user}'\ncommand = 'true'\nhold = true\n");
    let own = submit(&cluster, "own.toml", &held("ada")).await;
    submit(&cluster, "other.toml", &held("bob")).await;
    let text = format!("{}after = 'prepare'", held("ada"));
    let file = job_file(cluster.dir(), "next.toml", &text);
    let key = berth_tests::client::key();
    let next = json(&cluster, &["submit", &file, "--key", &key]).await;
    let job = json(&cluster, &["job", next["id"].as_str().unwrap()]).await;
    assert_eq!(job["spec"]["after"][0], format!("{own}:ok"));
    // The name means two jobs now, which matters to a new submission alone.
    assert_eq!(
        json(&cluster, &["submit", &file, "--key", &key]).await["id"],
        next["id"]
    );
    fails(&cluster, &["submit", &file], 3, &["several jobs"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn elements_get_their_values_and_show_them() {
    let cluster = small().await;
    let launcher = "about = 'a'\ncommand = \"printf '[%s]' {min_workers} {command}\"";
    job_file(cluster.dir(), "print.toml", launcher);
    let text = r#"
name = "try-{LR}"
launcher = "./print.toml"
command = "{NOTE} ${LR} '$LR'"
cpus = 0.1
output = "lr-{LR}.txt"
parameters = [{ LR = 0.10, NOTE = "it's $(id)" }, { LR = 2, NOTE = "" }]
"#;
    let file = job_file(cluster.dir(), "sweep.toml", text);
    ok(&cluster, &["submit", &file, "--wait"]).await;
    assert_eq!(
        read(cluster.dir(), "lr-0.10.txt"),
        "[1][it's $(id)][0.10][$LR]"
    );
    assert_eq!(read(cluster.dir(), "lr-2.txt"), "[1][][2][$LR]");
    let element = json(&cluster, &["job", "1_0"]).await;
    assert_eq!(
        (&element["name"], &element["parameters"]["LR"]),
        (&"try-0.10".into(), &"0.10".into())
    );
    let shown = ok(&cluster, &["job", "1_1"]).await;
    assert!(
        shown.contains("LR=2 NOTE=''") && shown.contains(": {NOTE} ${LR} '$LR'\n"),
        "{shown}"
    );
    let listed = ok(&cluster, &["jobs", "--array", "1", "--all"]).await;
    assert!(
        listed.contains("PARAMETERS") && listed.contains("LR=0.10"),
        "{listed}"
    );
}
