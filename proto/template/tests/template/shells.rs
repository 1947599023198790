//! A parameter arrives unharmed wherever it stands.

use super::{ODD, first, list, run, shell, sweep};

/// Each prints the value between brackets.
const PLACES: [&str; 35] = [
    "printf '[%s]' {V}",
    "printf '[%s]' $V",
    "printf '[%s]' ${V}",
    "printf '[%s]' \"{V}\"",
    "printf '[%s]' \"$V\"",
    "printf '[%s]' \"${V}\"",
    "printf '[%s]' '{V}'",
    "printf %s [{V}]",
    "printf %s '['{V}\"]\"",
    "x={V}; printf '[%s]' \"$x\"",
    "A=[; printf %s \"$A{V}]\"",
    "printf %s \"$(printf '[%s]' {V})\"",
    "printf %s \"`printf '[%s]' {V}`\"",
    "printf '[%s]' \"${UNSET:-{V}}\"",
    "# it's a comment with {V}\nprintf '[%s]' {V}",
    "printf '[%s]' {V}>&1",
    ": $((1 << 2)) 'a\"b' \"c'd\" \\'; printf '[%s]' {V}",
    "head -c -1 <<END\n[{V}]\nEND\n",
    "head -c -1 <<-END\n\t[$V]\n\tEND\n",
    "head -c -1 <<'END'\n[{V}]\nEND\n",
    "printf [; head -c -1 <<'END'\n{V}\nEND\nprintf ]",
    ": <<A <<'B'\nit's\nA\n\"\nB\nprintf '[%s]' {V}",
    "env bash -c 'printf \"[%s]\" {V}'",
    "sh -e -c 'printf \"[%s]\" $V'",
    "sh -c \"printf '[%s]' {V}\"",
    "sh -c \"printf %s '[{V}]'\"",
    "bash -o errexit -c 'printf \"[%s]\" {V}'",
    "bash -c -e -- 'printf \"[%s]\" {V}'",
    "bash -euo pipefail -c \"printf '[%s]' {V}\"",
    "env -i sh -c 'printf \"[%s]\" {V}'",
    "env -i sh -c \"printf '[%s]' {V}\"",
    "env -i sh -c \"printf '[%s]' $V\"",
    "bash -e <<'END'\nprintf '[%s]' {V}\nEND\n",
    "printf %s \"$(case a in a) printf '[%s]' {V};; esac)\"",
    "printf %s \"$(case a in a) printf [;; esac){V}$(echo case ) ]\" | sed -z 's/case ]$/]/'",
];

#[test]
fn every_value_arrives_in_every_place_of_a_shell_text() {
    for program in ["/bin/sh", "bash"] {
        for text in PLACES {
            for value in ODD {
                let command = list(&[program, "-c", &format!("set -f; {text}")]);
                let spec = sweep(command, &[("V", &[value]), ("W", &["other"])]);
                let printed = run(&first(&spec), &[]);
                assert_eq!(printed, format!("[{value}]"), "{program}: {text}");
            }
        }
    }
}

#[test]
fn a_wildcard_is_not_expanded() {
    let spec = sweep(shell("printf '[%s]' {V} $V"), &[("V", &["/*"])]);
    assert_eq!(run(&first(&spec), &[]), "[/*][/*]");
}

#[test]
fn in_a_list_a_value_stays_one_argument() {
    for value in ODD {
        let command = list(&[
            "printf", "[%s]", "{V}", "$V", "${V}", "x={V}.", "$HOME", "{}",
        ]);
        let spec = sweep(command, &[("V", &[value]), ("W", &["other"])]);
        let expected = format!("[{value}][{value}][{value}][x={value}.][$HOME][{{}}]");
        assert_eq!(run(&first(&spec), &[]), expected);
    }
}

#[test]
fn names_that_no_shell_takes_have_values_too() {
    let command = shell("printf '[%s]' {model.name} ${model.name} {drop-out}");
    let spec = sweep(command, &[("model.name", &["a b"]), ("drop-out", &["0.5"])]);
    assert_eq!(run(&first(&spec), &[]), "[a b][a b][0.5]");
}

#[test]
fn the_shell_keeps_what_is_its_own() {
    for (text, printed) in [
        ("echo $(( {N} * 2 )) $(( $N + 1 ))", "6 4"),
        ("echo {1..{N}} {a,b}", "1 2 3 a b"),
        ("echo a b c | awk '{print $N}' N=2", "b"),
        ("echo '{\"n\": {N}}' '${N}' \\${N}", "{\"n\": 3} ${N} ${N}"),
        ("N=5; echo $N {N} ${N}0 $NN", "5 3 50"),
        ("printf '[%s]' ${ARGS:-}; echo", "[-a][1]"),
        (
            "for a in $ARGS {ARGS} \"$ARGS\"; do printf '[%s]' \"$a\"; done",
            "[-a][1][-a][1][-a 1]",
        ),
        ("echo $'{ARGS}\\x21'", "-a 1!"),
    ] {
        let spec = sweep(
            list(&["bash", "-c", text]),
            &[("N", &["3"]), ("ARGS", &["-a 1"])],
        );
        assert_eq!(run(&first(&spec), &[]).trim_end(), printed, "{text}");
    }
}

#[test]
fn a_job_without_parameters_runs_as_it_was_written() {
    let command = shell("echo {LR} $LR ${x:-{}} <<E\n'");
    let filled = first(&sweep(command.clone(), &[]));
    assert_eq!(filled.commands[0].last(), command.last());
}

#[test]
fn no_text_makes_the_scanner_panic() {
    let pieces = [
        "'", "\"", "\\", "`", "$", "(", ")", "{", "}", "V", "<<", "-", "\n", "é", " sh -c ", "#",
        "{V}",
    ];
    let mut seed = 1u64;
    for _ in 0..20_000 {
        let text: String = (0..14)
            .map(|_| {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                pieces[(seed >> 33) as usize % pieces.len()]
            })
            .collect();
        let spec = sweep(shell(&text), &[("V", &["it's"])]);
        if berth_template::faults(&spec).is_empty() {
            let filled = first(&spec).commands[0].last().unwrap().clone();
            assert!(filled.matches('é').eq(text.matches('é')), "{text:?}");
        }
    }
}

#[test]
fn a_value_that_a_second_shell_would_run_is_refused() {
    let job = |value| sweep(shell("bash <<END\necho {V}\nEND"), &[("V", &["1", value])]);
    let faults = berth_template::faults(&job("a; echo ran"));
    assert!(faults[0].to_string().contains("<<'END'"), "{faults:?}");
    assert_eq!(run(&first(&job("--a 1")), &[]), "1\n");
}

#[test]
fn words_have_the_variables_of_the_job() {
    let words = [
        "--out=/o/$BERTH_JOB_ID",
        "$SLURM_JOB_ID",
        "f('$BERTH_JOB_ID')",
    ];
    let filled = |parameters| first(&sweep(list(&words), parameters)).commands[0].to_vec();
    assert_eq!(filled(&[]), ["--out=/o/8", words[1], words[2]]);
    assert_eq!(filled(&[("V", &["1"])]), ["--out=/o/8", "8", words[2]]);
}
