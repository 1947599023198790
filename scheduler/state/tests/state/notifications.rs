//! What becomes a message, and figures that stay with a job.

use std::sync::Arc;

use berth_state::Command;
use berth_state::apply::{Applied, apply};
use berth_state::codec::{decode_state, encode_state};
use berth_types::metric_series::Figure;
use berth_types::notifications::{MessageOrder, Notify, Occasion};
use berth_types::{Epoch, JobId};

use crate::make;
use crate::script::Script;

fn wish(on: &[Occasion]) -> Option<Arc<Notify>> {
    Some(Arc::new(Notify {
        on: on.to_vec(),
        to: vec!["https://h.example/a".into()],
        wait_ms: 60_000,
        idle_ms: 30_000,
    }))
}

fn subscribe(on: &[Occasion]) -> Command {
    let (user, notify) = ("ann".into(), wish(on));
    Command::OrderMessages(MessageOrder::Subscribe { user, notify })
}

fn waited(job: u64) -> Command {
    let (job, reason) = (JobId(job), "no GPU is free".into());
    Command::OrderMessages(MessageOrder::RecordWait { job, reason })
}

fn settle(id: u64, error: &str) -> Command {
    let error = error.into();
    Command::OrderMessages(MessageOrder::Settle { id, error })
}

fn figures(epoch: u32, step: u64) -> Command {
    let points = [("loss".into(), vec![(step, Figure::new(0.5))])].into();
    Command::RecordFigures(vec![(JobId(1), Epoch(epoch), points)])
}

pub(crate) fn commands() -> [(&'static str, Command); 6] {
    let mut spec = make::job("told", 1);
    spec.notify = wish(&[Occasion::Failure]);
    let submitted = Command::SubmitJob {
        key: make::key(1, 1),
        // As it was stored, whatever fields specs have gained since.
        hash: 102_754_724_373_597_782_739_058_733_664_263_438_066,
        spec: spec.into(),
    };
    let test = MessageOrder::Test { user: "ann".into() };
    [
        ("RecordFigures", figures(2, 300)),
        ("OrderMessages subscribe", subscribe(&Occasion::ALL)),
        ("OrderMessages test", Command::OrderMessages(test)),
        ("OrderMessages wait", waited(300)),
        ("OrderMessages settle", settle(300, "gone")),
        ("SubmitJob notify", submitted),
    ]
}

fn lines(script: &mut Script, lines: &str) {
    lines.split("; ").for_each(|line| _ = script.line(line));
}

fn order(script: &mut Script, commands: Vec<Command>) -> Applied {
    let entry = make::entry(script.state.time_ms, commands);
    apply(&mut script.state, 1, &entry)
}

fn told(script: &Script) -> Vec<String> {
    let all = script.state.outbox.waiting.values();
    all.map(|one| format!("{} {}", one.kind, one.job.unwrap_or(JobId(0))))
        .collect()
}

#[test]
fn a_long_wait_an_idle_gpu_and_an_end_are_each_told_once() {
    let mut script = Script::new();
    order(&mut script, vec![subscribe(&Occasion::ALL[..4])]);
    lines(
        &mut script,
        "node n1; submit a; submit b; start 1 n1:0; running 1",
    );
    let idle = |ms| crate::usage::used(JobId(1), Epoch(1), ms);
    order(&mut script, vec![waited(2), idle(29_000)]);
    assert_eq!(told(&script), [""; 0]);
    lines(&mut script, "+60000; submit c");
    let twice = [waited(1), waited(2), waited(3), idle(60_000)];
    order(&mut script, [twice.clone(), twice].concat());
    lines(&mut script, "cancel 2; cancel 2");
    assert_eq!(
        told(&script),
        ["job.waiting 2", "job.idle 1", "job.cancelled 2"]
    );
    let copy = decode_state(&encode_state(&script.state)).expect("own bytes");
    assert_eq!(copy, script.state);

    order(
        &mut script,
        vec![settle(1, ""), settle(3, "404"), settle(3, "")],
    );
    let own = &script.state.outbox.users["ann"];
    let why = own.failed.as_ref().map(|(_, why)| why.as_str());
    assert_eq!((own.waiting, why), (1, Some("404")));
}

#[test]
fn messages_that_wait_are_bounded_and_the_owner_can_see_that() {
    let mut script = Script::new();
    order(&mut script, vec![subscribe(&[Occasion::End])]);
    let test = Command::OrderMessages(MessageOrder::Test { user: "ann".into() });
    order(&mut script, vec![test; 1_001]);
    let own = &script.state.outbox.users["ann"];
    assert!(own.waiting == 1_000 && own.failed.is_some(), "{own:?}");
}

#[test]
fn figures_of_the_newest_attempt_go_into_the_history() {
    let mut script = Script::new();
    lines(&mut script, "node n1; submit a; start 1 n1:0; running 1");
    let all = vec![figures(1, 5), figures(2, 6), crate::usage::ended(0)];
    let over = order(&mut script, all).finished;
    let curves = over[0].job.curves.as_ref().expect("it has reported");
    assert_eq!(curves.figures["loss"].points(), [(5, Figure::new(0.5))]);
}
