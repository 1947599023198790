//! `sreport`, `sshare`, `sprio` and `scontrol show config` on known usage and settings.

use berth_slurm::commands::{SPRIO, SREPORT, SSHARE};
use berth_slurm::show::sreport::Report;
use berth_slurm::show::{Site, rows, scontrol, squeue, sshare};
use berth_types::{JobId, JobView, SiteConfig, TeamUsage, TeamUsageRow, TeamView};

fn site() -> Site {
    Site {
        now_ms: 1_800_000_000_000,
        zone: jiff::tz::TimeZone::UTC,
        time_format: String::new(),
        user: "ada".into(),
        accounts: Default::default(),
        keeps_units: false,
    }
}

fn sreport(line: &str) -> Result<String, berth_slurm::Refusal> {
    let site = site();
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

#[test]
fn fair_share_is_the_rank_in_the_tree() {
    let (mut config, mut views) = (SiteConfig::default(), Vec::new());
    for (name, parent, weight, average_milligpu) in [
        ("ads", "", 1, 30),
        ("lab", "", 4, 100),
        ("audio", "lab", 1, 20),
        ("vision", "lab", 2, 50),
    ] {
        let team = config.teams.entry(name.into()).or_default();
        (team.parent, team.weight, team.members) = (parent.into(), weight, vec!["ada".into()]);
        views.push(TeamView {
            name: name.into(),
            average_milligpu,
            ..TeamView::default()
        });
    }
    let shares = |line: &str, views: &[TeamView]| {
        let (options, _) = SSHARE.read(&super::words(line)).unwrap();
        sshare::text(&config, views, &options, &site())
            .unwrap()
            .replace('\n', ";")
    };
    assert_eq!(
        shares("-nPU -o account,fairshare", &views),
        "ads|0.250000;lab|0.500000;audio|1.000000;vision|0.750000;"
    );
    assert_eq!(
        shares("-nP -A vision -o normshares,effectv,fairshare", &views),
        "0.500000|0.500000|;||0.750000;"
    );
    assert_eq!(shares("-nPU -o fairshare", &[]), "1.000000;".repeat(4));
}

#[test]
fn the_factors_of_a_priority_add_up() {
    let jobs = [(1, "--nice=-7"), (2, "--nice=3")]
        .map(|(id, line)| JobView::new(JobId(id), super::job_of(line).unwrap().into()));
    for (line, expected) in [
        ("-h -o %i|%Y|%S|%Q|%N|%F", "1|7|7|0|0|N/A 2|1|0|0|3|N/A"),
        ("-h -S S -o %i", "2 1"),
        ("-w", "JOBID PARTITION PRIORITY SITE QOS Weights 1 1"),
        ("-hn", "1 default 0.00000000 2 default 0.00000000"),
    ] {
        let (options, _) = SPRIO.read(&super::words(line)).unwrap();
        let text = squeue::priorities(&rows::rows(&jobs, false), &options, &site()).unwrap();
        assert_eq!(super::words(&text).join(" "), expected);
    }
}

#[test]
fn the_configuration_has_only_what_is_known() {
    let value = |config: Option<&SiteConfig>, key: &str| {
        let text = scontrol::config(&site(), config);
        let line = text.lines().find(|line| line.starts_with(key))?;
        Some(line.split_once(" = ")?.1.to_owned())
    };
    for key in ["AccountingStorageEnforce", "ProctrackType", "TmpFS"] {
        assert_eq!(value(None, key), None);
    }
    let grace_ms = super::job_of("-n1").unwrap().grace_ms;
    assert_eq!(
        value(None, "KillWait"),
        Some(format!("{} sec", grace_ms / 1_000))
    );
    for (file, enforced) in [
        ("", "none"),
        ("[qos.a]", "limits,qos"),
        ("teams.a.budget = '9/day'", "associations,limits"),
        (
            "teams.a.budget = '9/day,strict=true'\n[qos.a]",
            "associations,limits,qos,safe",
        ),
    ] {
        let config = berth_job::site::parse(file).unwrap();
        assert_eq!(
            value(Some(&config), "AccountingStorageEnforce").unwrap(),
            enforced
        );
    }
}
