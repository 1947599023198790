//! Placeholders outside commands.

use std::sync::Arc;

use berth_template::{needs_filling, pasted};
use berth_types::{Setup, Watch};

use super::{first, list, shell, sweep};

#[test]
fn every_key_of_a_job_has_its_values() {
    let mut spec = sweep(shell("true"), &[("LR", &["0.1"]), ("M", &["org/b[1]%"])]);
    spec.name = "run-{LR}-$M".into();
    spec.work_dir = "/runs/${LR}/$BERTH_ARRAY_INDEX".into();
    spec.checkpoint.dir = "$OUT/{M}".into();
    spec.checkpoint.watch = Some(Arc::new(Watch {
        pattern: "$HOME/{M}/{LR}/step-*".into(),
        complete: "{name}.{LR}".into(),
    }));
    let env = [
        ("OUT", "/out/{LR}/$SLURM_JOB_ID"),
        ("WORD", "pa$BERTH_JOB_ID $LR"),
        ("RUN", "run-$BERTH_ARRAY_INDEX"),
    ];
    spec.env = env.map(|(name, value)| (name.into(), value.into())).into();
    spec.setup = Some(Arc::new(Setup {
        output: "%x/{M}-$BERTH_ARRAY_ID.txt".into(),
        download: list(&["{M}/**"]),
        datasets: [("d".into(), "/data/$LR".into())].into(),
        ..Setup::default()
    }));
    let filled = first(&spec);
    assert_eq!(filled.name, "run-0.1-org_b[1]%");
    assert_eq!(filled.work_dir, "/runs/0.1/0");
    assert_eq!(filled.checkpoint_dir, "/out/0.1/8/org/b[1]%");
    assert_eq!(filled.env["WORD"], "pa$BERTH_JOB_ID 0.1");
    assert_eq!(filled.env["RUN"], "run-0");
    assert_eq!(filled.env["M"], "org/b[1]%");
    let (watch, setup) = (filled.watch.unwrap(), filled.setup.unwrap());
    assert_eq!(watch.pattern, "$HOME/org/b[[]1]%/0.1/step-*");
    assert_eq!(watch.complete, "{name}.0.1");
    assert_eq!(setup.output, "%x/org/b[1]%%-7.txt");
    assert_eq!(setup.download, ["org/b\\[1\\]%/**"]);
    assert_eq!(setup.datasets["d"], "/data/0.1");
}

#[test]
fn an_array_of_an_earlier_release_is_pasted_as_it_was() {
    let spec = sweep(shell("train {ARGS} '{N}'"), &[]);
    let filled = pasted(&spec, &[("ARGS", "-a 1"), ("N", "2")]);
    assert_eq!(filled.commands[0][2], "train -a 1 '2'");
    assert_eq!(filled.env["ARGS"], "-a 1");
}

#[test]
fn only_what_earlier_masters_know_can_go_to_them() {
    let job = |text| sweep(shell(text), &[("LR", &["0.1"])]);
    assert!(!needs_filling(&job("train {LR} $LR $BERTH_JOB_ID")));
    assert!(needs_filling(&job("train ${LR}")));
    for work_dir in ["/runs/{LR}", "/runs/$BERTH_JOB_ID"] {
        let mut spec = job("train");
        spec.work_dir = work_dir.into();
        assert!(needs_filling(&spec), "{work_dir}");
    }
}
