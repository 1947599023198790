//! `sreport` on known usage.

use berth_slurm::commands::SREPORT;
use berth_slurm::show::Site;
use berth_slurm::show::sreport::Report;
use berth_types::{SiteConfig, TeamUsage, TeamUsageRow};

fn sreport(line: &str) -> Result<String, berth_slurm::Refusal> {
    let site = Site {
        now_ms: 1_800_000_000_000,
        zone: jiff::tz::TimeZone::UTC,
        time_format: String::new(),
        user: "ada".into(),
        accounts: Default::default(),
        keeps_units: false,
    };
    let mut config = SiteConfig::default();
    for (name, parent) in [("lab", ""), ("audio", "lab"), ("vision", "lab")] {
        config.teams.entry(name.into()).or_default().parent = parent.into();
    }
    let rows = [
        ("audio", "ada", 2),
        ("deleted", "cyd", 1),
        ("vision", "ada", 3),
        ("vision", "bob", 4),
    ];
    let rows = rows.map(|(team, user, hours)| TeamUsageRow {
        team: team.into(),
        user: user.into(),
        gpu_ms: hours * 3_600_000,
        cpu_ms: hours * 36_000_000,
    });
    let (options, words) = SREPORT.read(&super::words(line))?;
    let report = Report::of(&words, &options, &site)?;
    let usage = TeamUsage {
        from_ms: report.from_ms,
        to_ms: report.to_ms,
        rows: rows.into(),
    };
    report.text((&config, &usage), &options, &site, &str::to_uppercase)
}

#[test]
fn usage_adds_up_along_the_tree() {
    for (report, rows) in [
        (
            "cluster AccountUtilizationByUser tree",
            "lab||9; audio||2;  audio|ada|2; vision||7;  vision|ada|3;  vision|bob|4;deleted||1;deleted|cyd|1;",
        ),
        (
            "cluster AccountUtilizationByUser account=audio",
            "audio||2;audio|ada|2;",
        ),
        (
            "cluster UserUtilizationByAccount accounts=lab users=ada,cyd",
            "vision|ada|3;audio|ada|2;",
        ),
        ("user top topcount=1", "vision|bob|4;"),
        ("user top topcount=1 group", "audio, vision|ada|5;"),
    ] {
        let text = sreport(&format!(
            "-nP -t hour -T gres/gpu {report} format=account,login,used"
        ));
        assert_eq!(text.unwrap().replace('\n', ";"), rows);
    }
}

#[test]
fn the_default_is_yesterday_in_cpu_minutes() {
    let text = sreport("user top").unwrap();
    let lines = Vec::from_iter(text.lines());
    assert_eq!(
        lines[1],
        "Top 10 Users 2027-01-14T00:00:00 - 2027-01-14T23:59:59 (86400 secs)"
    );
    assert_eq!(
        lines[6],
        "    berth       bob             BOB          vision     2400          "
    );
    for wrong in [
        "",
        "job sizes",
        "cluster utilization",
        "user top -T mem",
        "user top -t percent",
        "user top start=then",
        "user top wckeys=a",
    ] {
        assert!(sreport(wrong).is_err(), "{wrong}");
    }
}
