//! Sample regrouping commands for the golden tests. Their effects are tested with the planner, which makes their plans.

use berth_state::Command;
use berth_state::command::RegroupCommand;
use berth_state::command::RegroupStep::{Admit, GiveUp, Open, Settle};
use berth_types::{Epoch, GradientCompression, JobId, JobSpec, Rank};

pub(crate) fn commands() -> [(&'static str, Command); 5] {
    let regroup = |step| {
        Command::Regroup(RegroupCommand {
            job: JobId(300),
            epoch: Epoch(2),
            generation: 3,
            step,
        })
    };
    let mut spec = JobSpec {
        borrow: Some(true),
        gradient_compression: Some(GradientCompression::PowerSgd),
        ..crate::make::job("gang", 2)
    };
    spec.restart.standby = Some(false);
    let submit = Command::SubmitJob {
        key: 1,
        hash: 2,
        spec: spec.into(),
    };
    [
        ("Regroup open", regroup(Open { survives: true })),
        ("Regroup admit", regroup(Admit(vec![Rank(4), Rank(5)]))),
        ("Regroup settle", regroup(Settle { pause_ms: 250 })),
        ("Regroup give up", regroup(GiveUp("late".into()))),
        ("SubmitJob borrows", submit),
    ]
}
