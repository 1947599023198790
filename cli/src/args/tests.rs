use clap::CommandFactory;

use super::*;

#[test]
fn the_command_line_is_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn workers_are_a_number_or_a_range() {
    assert_eq!(workers("4"), Ok(4..=4));
    assert_eq!(workers("2-8"), Ok(2..=8));
    for bad in ["", "-", "-2", "many", "1-2-3", "1.5"] {
        assert!(workers(bad).is_err(), "{bad}");
    }
}

#[test]
fn a_token_is_for_somebody() {
    assert_eq!((uses("1"), uses("10000")), (Ok(1), Ok(10_000)));
    for bad in ["0", "10001", "-1", "all"] {
        assert!(uses(bad).is_err(), "{bad}");
    }
}

#[test]
fn a_node_is_shown_or_fenced() {
    let shown = Cli::try_parse_from(["berth", "node", "n1"]).unwrap();
    assert!(
        matches!(shown.command, Command::Node(Node { action: None, name: Some(n) }) if n == "n1")
    );
    let fenced = Cli::try_parse_from(["berth", "node", "fence", "n1"]).unwrap();
    assert!(matches!(
        fenced.command,
        Command::Node(Node {
            action: Some(_),
            name: None
        })
    ));
}

#[test]
fn a_run_keeps_the_program_s_own_flags() {
    let cli =
        Cli::try_parse_from(["berth", "run", "-n", "2", "python3", "-c", "1", "--wait"]).unwrap();
    let Command::Run(run) = cli.command else {
        panic!("not a run")
    };
    assert_eq!((run.workers, run.command.len()), (Some(2), 4));
}

#[test]
fn slurm_s_names_are_aliases() {
    for (alias, name) in [("squeue", "jobs"), ("sinfo", "nodes")] {
        let command = Cli::command();
        let found = command.find_subcommand(alias).unwrap();
        assert_eq!(found.get_name(), name);
    }
}

#[test]
fn every_command_is_documented() {
    let text = include_str!("../../../docs/reference/cli.md");
    let rows: Vec<&str> = text
        .lines()
        .filter(|l| l.starts_with("| `berth "))
        .collect();
    for command in Cli::command().get_subcommands() {
        let name = command.get_name();
        let is_its = |row: &&str| row[9..].split([' ', '`']).next() == Some(name);
        let told: String = rows.iter().copied().filter(is_its).collect();
        assert!(
            !told.is_empty(),
            "docs/reference/cli.md has no row for `berth {name}`"
        );
        for action in command.get_subcommands() {
            let action = action.get_name();
            let mut words = told.split([' ', '`', ',']);
            assert!(
                words.any(|word| word == action),
                "`berth {name} {action}` is not in docs/reference/cli.md"
            );
        }
    }
}
