//! Templates around commands.

use std::sync::Arc;

use berth_types::{JobSpec, Launcher};

use super::{ODD, first, list, run, shell, sweep};

fn under(command: &str, mut spec: JobSpec) -> JobSpec {
    spec.launcher = Some(Arc::new(Launcher {
        name: "print".into(),
        drops: list(&["go on", "python"]),
        command: command.into(),
        ..Launcher::default()
    }));
    spec
}

#[test]
fn a_value_arrives_unharmed_under_a_launcher() {
    for value in ODD.into_iter().chain(["{gpus}", "{command}", "python"]) {
        for command in [
            shell("go on python {V} '{V}' $V"),
            list(&["go", "on", "python", "{V}", "${V}", "$V"]),
        ] {
            let spec = sweep(command, &[("V", &[value]), ("W", &["other"])]);
            let spec = under("printf '[%s]' {V} {command}", spec);
            assert_eq!(run(&first(&spec), &[]), format!("[{value}]").repeat(4));
        }
    }
}

#[test]
fn sizes_are_those_of_the_spec_as_it_is_now() {
    let template = "echo {min_workers}:{max_workers} {gpus} {processes} {cpus} {memory_mib} ${gpus:-none} {x} {command}";
    let mut spec = under(template, sweep(shell("{gpus}"), &[]));
    assert_eq!(run(&first(&spec), &[]), "1:1 0 1 1 1024 none {x} {gpus}\n");
    let group = &mut spec.groups[0];
    (group.min_workers, group.max_workers) = (2, 4);
    (group.resources.milligpu, group.resources.mem_bytes) = (2_000, 5 << 20);
    assert_eq!(run(&first(&spec), &[]), "2:4 2 2 1 5 none {x} {gpus}\n");
}

#[test]
fn a_head_runs_the_command_once_its_service_is_ready() {
    let mut spec = sweep(shell("echo command"), &[]);
    (spec.groups[0].min_workers, spec.groups[0].max_workers) = (3, 3);
    spec.launcher = Some(Arc::new(Launcher {
        name: "cluster".into(),
        prepare: "echo prepare".into(),
        first: "true".into(),
        ready: "echo ready".into(),
        ..Launcher::default()
    }));
    spec.arrange_head();
    let again = spec.clone();
    spec.arrange_head();
    assert_eq!(spec, again);
    assert_eq!(
        (spec.groups[0].max_workers, spec.groups[1].max_workers),
        (1, 2)
    );
    let filled = first(&spec);
    assert_eq!(run(&filled, &[]), "prepare\nready\ncommand\n");
    assert!(filled.commands[1][2].ends_with("\nsleep infinity"));
}

#[test]
fn variables_before_a_script_are_set_for_its_launcher() {
    for value in ODD {
        for command in [
            shell("A={V} python train.py {V}"),
            list(&["env", "A={V}", "python", "train.py", "{V}"]),
        ] {
            let spec = under(
                "printf '[%s]' \"$A\" {command}",
                sweep(command, &[("V", &[value])]),
            );
            assert_eq!(
                run(&first(&spec), &[]),
                format!("[{value}][train.py][{value}]")
            );
        }
    }
}

#[test]
fn uv_runs_the_launcher() {
    for (prefix, rest, script) in [
        ("uv run", "train.py -p 1", "train.py -p 1"),
        (
            "A=1 ~/bin/uv run --frozen --with 'a b' --extra=gpu",
            "python train.py",
            "train.py",
        ),
        ("uv sync && exec uv -q --project . run", "t.py", "t.py"),
        (
            "cd 'a b' && . venv/bin/activate; export PYTHONPATH=.;",
            "python t.py",
            "t.py",
        ),
        ("uv run -p 3.12", "-m train", "-m train"),
        ("uv run --", "--tee 3 train.py", "--tee 3 train.py"),
    ] {
        let spec = under(
            "start {command}",
            sweep(shell(&format!("{prefix} {rest}")), &[]),
        );
        assert_eq!(
            first(&spec).commands[0][2],
            format!("{prefix}  bash -c 'start {script}'")
        );
    }
}
