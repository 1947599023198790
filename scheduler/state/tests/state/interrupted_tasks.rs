//! Tasks that their node stops or loses: their work is neither taken as done nor run twice at once.

use berth_state::command::RELEASE_0_5;
use berth_types::{JobId, JobState};

use crate::script::Script;

/// Runs lines of which none may be refused.
fn run(script: &mut Script, lines: &[&str]) {
    for line in lines {
        let output = script.line(line);
        assert!(!output.contains("refused"), "{line}: {output}");
    }
}

fn four_nodes() -> Script {
    let mut script = Script::new();
    run(&mut script, &["node n1", "node n2", "node n3", "node n4"]);
    script
}

/// The state of job 1 and the restarts charged to it; `None` once it has finished.
fn progress(script: &Script) -> Option<(JobState, u32)> {
    let job = script.state.job(JobId(1))?;
    Some((job.state(), job.restarts))
}

/// A program that saves on SIGTERM usually exits 0.
#[test]
fn a_task_that_its_node_stopped_runs_again_for_free_whatever_its_exit_code() {
    for options in ["gang=yes", "gang=no", "rule=fence"] {
        for code in [0, 143] {
            let mut script = four_nodes();
            let submit = format!("submit train workers=1 restarts=0 {options}");
            let exit = format!("exit 1 {code} node_fault=yes");
            run(&mut script, &[&submit, "start 1 n1:0", "running 1", &exit]);
            assert_eq!(
                progress(&script),
                Some((JobState::Pending, 0)),
                "{options}, {exit}"
            );
        }
    }
}

#[test]
fn a_job_does_not_complete_with_a_group_that_its_node_stopped() {
    for (version, node_fault, expected) in [
        (RELEASE_0_5, "yes", Some((JobState::Pending, 0))),
        (RELEASE_0_5, "no", None),
        // Beside older masters, the entry must lead to the state that they reach.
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
        assert_eq!(progress(&script), expected, "{version}, {node_fault}");
    }
}

/// Two independent tasks on n1 and n2.
fn sweep() -> Script {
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
fn a_lost_task_is_replaced_only_once_its_stopping_copy_has_ended() {
    let mut script = sweep();
    let lines = [
        "speculate 1 1 n3:0",
        "running 1 1 node=n3",
        "speculate 1 1 stop",
        "node n2 inc=2",
    ];
    run(&mut script, &lines);
    let output = script.line("speculate 1 1 n4:0");
    assert!(output.contains("it has had a copy"), "{output}");
    run(&mut script, &["exit 1 143 1 node=n3", "speculate 1 1 n4:0"]);
}

#[test]
fn a_replacement_on_the_node_of_an_earlier_copy_is_refused() {
    let mut script = sweep();
    let lines = [
        "node n2 inc=2",
        "speculate 1 1 n3:0",
        "node n3 inc=2",
        "speculate 1 1 n4:0",
        "node n4 inc=2",
    ];
    run(&mut script, &lines);
    let output = script.line("speculate 1 1 n3:0");
    assert!(output.contains("has failed on that node"), "{output}");
    run(&mut script, &["speculate 1 1 n1:1"]);
}
