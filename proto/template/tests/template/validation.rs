//! What is refused before it runs.

use std::sync::Arc;

use berth_template::{faults, unsplit};
use berth_types::{Image, JobSpec, Setup, Watch};

use super::{list, shell, sweep};

fn told(spec: &JobSpec) -> String {
    let faults: Vec<String> = faults(spec).iter().map(ToString::to_string).collect();
    faults.join("; ")
}

const NAMES: [(&str, &[&str]); 5] = [
    ("LR", &["1"]),
    ("batch_size", &["1"]),
    ("rank", &["1"]),
    ("beta1", &["1"]),
    ("MODEL", &["1"]),
];

#[test]
fn what_nearly_is_a_parameter_is_refused_with_the_name() {
    for (text, meant) in [
        ("mkdir runs/{lr}", "{LR}"),
        ("train lr={lr}", "{LR}"),
        ("train --lr $lr", "{LR}"),
        ("train ${Lr}", "{LR}"),
        ("train {RL}", "{LR}"),
        ("train { LR }", "{LR}"),
        ("train {{LR}}", "{LR}"),
        ("train {batch-size}", "{batch_size}"),
        ("train {batch_sze}", "{batch_size}"),
        ("train $BATCH_SIZE", "{batch_size}"),
        ("train $MODLE", "{MODEL}"),
        ("train {MODAL}", "{MODEL}"),
        ("mkdir ckpt/$LR_run", "{LR}"),
        ("mkdir ckpt/{LR:.2f}", "{LR}"),
    ] {
        let told = told(&sweep(shell(text), &NAMES));
        assert!(
            told.starts_with("groups[0].command") && told.contains(meant),
            "{text}: {told}"
        );
    }
    let mut spec = sweep(shell("true"), &NAMES);
    spec.work_dir = "/runs/{lr}".into();
    assert!(told(&spec).starts_with("work_dir"));
}

#[test]
fn other_braces_and_variables_stay_allowed() {
    for text in [
        "awk '{print}' | xargs -I{} echo {} {a,b} {1..3}",
        "curl -d '{\"lr\": {LR}, \"x\": {\"y\": {LR}}}'",
        "echo $RANK $HOME $MODELS {beta2} {LS} {i}",
        "lr=$LR; echo $lr ${lr}",
        "for lr in 1 2; do echo $lr; done",
        "python -c 'lr = 2; print(f\"{lr}\")'",
    ] {
        assert_eq!(told(&sweep(shell(text), &NAMES)), "", "{text}");
    }
}

#[test]
fn limits_hold_for_what_results() {
    let large = "x".repeat(11_000);
    for command in [
        shell(&"{V}".repeat(3_600)),
        list(&["echo", &"$V".repeat(3_600)]),
    ] {
        let spec = sweep(command, &[("V", &["small", &large])]);
        assert!(spec.faults().is_empty());
        assert!(told(&spec).contains("39600000 bytes once they are filled in"));
    }
    assert_eq!(told(&sweep(shell("echo {V} {V}"), &[("V", &[&large])])), "");
    // A value is not looked at again, so values that name each other do not grow.
    let chain = "{B}".repeat(3_000);
    assert_eq!(
        told(&sweep(
            shell("echo {A}"),
            &[("A", &[&chain]), ("B", &[&large])]
        )),
        ""
    );
}

#[test]
fn values_that_cannot_be_used_are_named() {
    let with = |values: &[&str], change: fn(&mut JobSpec)| {
        let mut spec = sweep(shell("true"), &[("V", values)]);
        change(&mut spec);
        told(&spec)
    };
    let work_dir: fn(&mut JobSpec) = |spec| spec.work_dir = "{V}/run".into();
    assert_eq!(with(&["/a", "/b"], work_dir), "");
    assert!(with(&["/long", "b"], work_dir).contains("work_dir: `b` is not absolute"));
    assert!(with(&["/a\nb"], work_dir).contains("belongs in no path"));
    assert!(with(&["a\0"], |_| {}).contains("NUL"));
    assert!(with(&["a", ""], |spec| spec.groups[0].command = list(&["{V}"])).contains("empty"));
    let image: fn(&mut JobSpec) = |spec| {
        spec.setup = Some(Arc::new(Setup {
            image: Some(Image {
                source: "/images/{V}.sif".into(),
                ..Image::default()
            }),
            ..Setup::default()
        }));
    };
    assert!(with(&["a"], image).contains("the same for all elements"));
}

#[test]
fn elements_watch_places_of_their_own() {
    for (pattern, work_dir, is_own) in [
        ("out/*.pt", "", false),
        ("out/{A}/*.pt", "", false),
        ("$HOME/out/*.pt", "", false),
        ("out/{A}-$B/*.pt", "", true),
        ("{B}/*.pt", "/runs/{A}", true),
        ("/out/{B}/*.pt", "/runs/{A}", false),
        ("out/$BERTH_ARRAY_INDEX/*.pt", "", true),
    ] {
        let mut spec = sweep(
            shell("true"),
            &[("A", &["1", "2"]), ("B", &["x", "y"]), ("C", &["1"])],
        );
        spec.work_dir = work_dir.into();
        spec.checkpoint.watch = Some(Arc::new(Watch {
            pattern: pattern.into(),
            complete: String::new(),
        }));
        assert_eq!(told(&spec).is_empty(), is_own, "{pattern}");
    }
}

#[test]
fn options_that_somebody_may_expect_to_be_split_are_found() {
    let found =
        |text: &str, values: &[&str]| unsplit(&sweep(shell(text), &[("V", values)])).is_some();
    assert!(found("train $V", &["--a 1"]));
    assert!(found("train {V}", &["", "--amp"]));
    assert!(!found("train \"$V\" ${V:-}", &["--a 1"]));
    assert!(!found("train {V}", &["", "a b"]));
}

#[test]
fn longer_names_that_may_be_set_elsewhere_stay_allowed() {
    for text in [
        "ls $MODEL_DIR",
        "source env.sh; ls $MODEL_dir",
        "LR_run=1; echo $LR_run",
        "echo ${LR:-1} ${LR}_run; jq '{LR:1}'",
    ] {
        assert_eq!(told(&sweep(shell(text), &NAMES)), "", "{text}");
    }
}

#[test]
fn an_array_takes_no_input() {
    let mut spec = sweep(shell("cat"), &NAMES);
    Arc::make_mut(spec.origin.get_or_insert_default()).input = Some("input0000".into());
    assert!(told(&spec).contains("cannot share standard input"));
}
