//! Tests that a task which its node stops or loses neither counts as done nor runs twice at once.
//!
//! `script` documents the syntax, such as `exit JOB CODE RANK` and `speculate JOB RANK NODE:GPU`. `node NAME inc=2`
//! registers a new incarnation of a node, which has lost its tasks. Exit code 143 means death by SIGTERM.

use berth_state::command::RELEASE_0_5;
use berth_types::{JobId, JobState};

use crate::script::LifecycleScript;

/// Runs script lines, and asserts that none is rejected.
fn run(script: &mut LifecycleScript, lines: &[&str]) {
    for line in lines {
        let output = script.run_line(line);
        assert!(!output.contains("refused"), "{line}: {output}");
    }
}

fn four_nodes() -> LifecycleScript {
    let mut script = LifecycleScript::new();
    run(&mut script, &["node n1", "node n2", "node n3", "node n4"]);
    script
}

/// The state of job 1 and the restarts charged to it; `None` once it has finished.
fn state_and_restarts(script: &LifecycleScript) -> Option<(JobState, u32)> {
    let job = script.state.job(JobId(1))?;
    Some((job.state(), job.restarts))
}

/// A program that checkpoints on SIGTERM usually exits 0.
#[test]
fn task_stopped_by_its_node_restarts_uncharged_with_any_exit_code() {
    for options in ["gang=yes", "gang=no", "rule=fence"] {
        for code in [0, 143] {
            let mut script = four_nodes();
            let submit = format!("submit train workers=1 restarts=0 {options}");
            let exit = format!("exit 1 {code} node_fault=yes");
            run(&mut script, &[&submit, "start 1 n1:0", "running 1", &exit]);
            let expected = Some((JobState::Pending, 0));
            assert_eq!(state_and_restarts(&script), expected, "{options}, {exit}");
        }
    }
}

#[test]
fn group_stopped_by_its_node_does_not_complete_the_job() {
    for (version, node_fault, expected) in [
        (RELEASE_0_5, "yes", Some((JobState::Pending, 0))),
        (RELEASE_0_5, "no", None),
        // Older masters complete the job, and newer ones must agree with them while they share a cluster.
        (RELEASE_0_5 - 1, "yes", None),
    ] {
        let mut script = four_nodes();
        script.state.cluster_version = version;
        let lines = [
            "submit train workers=1 gang=no also=server:1 ends_with=worker",
            "start 1 first_group=1 n1:0 n2:0",
            "running 1 0",
            "running 1 1",
            &format!("exit 1 0 0 node_fault={node_fault}"),
            "exit 1 143 1",
        ];
        run(&mut script, &lines);
        let actual = state_and_restarts(&script);
        assert_eq!(actual, expected, "{version}, {node_fault}");
    }
}

#[test]
fn job_cancelled_while_it_stops_at_its_time_limit_does_not_resume() {
    for (version, expected) in [
        (RELEASE_0_5, None),
        (RELEASE_0_5 - 1, Some((JobState::Pending, 0))),
    ] {
        let mut script = four_nodes();
        script.state.cluster_version = version;
        let lines = [
            "submit chain limit=1000 again=yes",
            "start 1 n1:0",
            "running 1",
            "checkpoint 1 100",
            "+1000",
            "expire 1",
            "cancel 1",
            "exit 1 143",
        ];
        run(&mut script, &lines);
        assert_eq!(state_and_restarts(&script), expected, "{version}");
    }
}

/// Two independent tasks on n1 and n2.
fn sweep() -> LifecycleScript {
    let mut script = four_nodes();
    let lines = [
        "submit sweep workers=2 gang=no speculation=yes",
        "start 1 n1:0 n2:0",
        "running 1 0",
        "running 1 1",
    ];
    run(&mut script, &lines);
    script
}

#[test]
fn lost_task_is_replaced_only_after_its_stopping_copy_ends() {
    let mut script = sweep();
    let lines = [
        "speculate 1 1 n3:0",
        "running 1 1 node=n3",
        "speculate 1 1 stop",
        "node n2 inc=2",
    ];
    run(&mut script, &lines);
    // The original was lost with n2, but its copy on n3 is still stopping.
    let output = script.run_line("speculate 1 1 n4:0");
    assert!(output.contains("it has had a copy"), "{output}");
    run(&mut script, &["exit 1 143 1 node=n3", "speculate 1 1 n4:0"]);
}

#[test]
fn replacement_on_the_node_of_an_earlier_copy_is_rejected() {
    let mut script = sweep();
    // Rank 1 is lost on n2, and then its replacements are lost on n3 and n4.
    let lines = [
        "node n2 inc=2",
        "speculate 1 1 n3:0",
        "node n3 inc=2",
        "speculate 1 1 n4:0",
        "node n4 inc=2",
    ];
    run(&mut script, &lines);
    let output = script.run_line("speculate 1 1 n3:0");
    assert!(output.contains("has failed on that node"), "{output}");
    run(&mut script, &["speculate 1 1 n1:1"]);
}
