//! `sreport`: allocated time by team and user.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_job::timestamp::Nearest;
use berth_types::slurm_env::CLUSTER_NAME;
use berth_types::{SiteConfig, TeamUsage};

use super::teams::{Association, passes, tree};
use super::units::or;
use super::{Site, format};
use crate::options::Options;
use crate::settings::{Settings, abbreviates};
use crate::{Refusal, values};

const FIELDS: &str = "Cluster|Clusters 9 Cluster\nAccount|Accounts 15 Account\nLogin 9 Login\nProper 15 Proper_Name\nTresName 14 TRES_Name\nUsed 8 Used\nEnergy 8 Energy";
const REPORTS: &str = "Berth reports `cluster AccountUtilizationByUser`, `cluster UserUtilizationByAccount` and `user TopUsage`; for more, see `berth report`";
const TRES: [&str; 2] = ["cpu", "gres/gpu"];
const HOUR_MS: u64 = 3_600_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    ByAccount,
    ByUser,
    Top(usize),
}

/// What a command line asks for.
#[derive(Clone, Debug)]
pub struct Report {
    /// The start of its period.
    pub from_ms: u64,
    /// The end.
    pub to_ms: u64,
    kind: Kind,
    /// Its name, and its milliseconds.
    unit: (&'static str, u64),
    /// Indexes into [`TRES`].
    tres: Vec<usize>,
    is_tree: bool,
    /// A user's accounts are added up.
    is_grouped: bool,
    users: String,
    accounts: String,
    format: String,
}

/// An account and a user, which is empty for the account's total, with the milliseconds of each TRES.
type Sum<'a> = ((&'a str, &'a str), [u64; 2]);

fn tres(options: &Options) -> Result<Vec<usize>, Refusal> {
    let names = options.list("tres");
    if let Some(name) = names
        .iter()
        .find(|name| !passes(&[TRES[0], TRES[1], "all"], name))
    {
        return Err(Refusal::new(format!(
            "Berth reports the TRES cpu and gres/gpu, not {name}"
        )));
    }
    let is_named = |at: &usize| passes(&names, "all") || passes(&names, TRES[*at]);
    Ok(if names.is_empty() {
        vec![0]
    } else {
        (0..TRES.len()).filter(is_named).collect()
    })
}

/// Yesterday by default. Given times are rounded to hours.
fn period(settings: &mut Settings, site: &Site) -> Result<(u64, u64), Refusal> {
    let moment = |text: &str| values::moment(text, site.now_ms, &site.zone, Nearest::Previous);
    let midnight = |ms: u64| moment(&site.formatted("%Y-%m-%dT00:00", ms)?);
    let today_ms = midnight(site.now_ms).unwrap_or(site.now_ms);
    let mut read = |key: &str, usual_ms: u64| {
        settings.take(key, 1).map_or(Ok(usual_ms), |text| {
            let ms = moment(&text)
                .ok_or_else(|| Refusal::new(format!("Invalid time specification: {key}={text}")))?;
            Ok((ms + HOUR_MS / 2) / HOUR_MS * HOUR_MS)
        })
    };
    let from_ms = read("start", midnight(today_ms.saturating_sub(1)).unwrap_or(0))?;
    Ok((from_ms, read("end", today_ms)?.max(from_ms + HOUR_MS)))
}

impl Report {
    /// Reads a command line.
    ///
    /// # Errors
    /// For a report, a condition, a unit or a TRES that Berth does not have.
    pub fn of(words: &[String], options: &Options, site: &Site) -> Result<Self, Refusal> {
        let [group, name, rest @ ..] = words else {
            return Err(Refusal::new(REPORTS));
        };
        let with_value = |word: &String| {
            if word.contains('=') {
                word.clone()
            } else {
                format!("{word}=")
            }
        };
        let mut settings = Settings::of(&Vec::from_iter(rest.iter().map(with_value)))?;
        let is = |wanted: &str, report: &str| {
            abbreviates(group, wanted, 1) && abbreviates(name, report, 1)
        };
        let kind = if is("cluster", "accountutilizationbyuser") {
            Kind::ByAccount
        } else if is("cluster", "userutilizationbyaccount") {
            Kind::ByUser
        } else if is("user", "topusage") || is("user", "topusers") {
            Kind::Top(
                settings
                    .read("topcount", 2, |text| text.parse().ok())?
                    .unwrap_or(10),
            )
        } else {
            return Err(Refusal::new(REPORTS));
        };
        let mut units = [("Seconds", 1_000), ("Minutes", 60_000), ("Hours", HOUR_MS)].into_iter();
        let unit = units.find(|(unit, _)| {
            abbreviates(options.get("time").unwrap_or("m"), &unit.to_lowercase(), 1)
        });
        let (from_ms, to_ms) = period(&mut settings, site)?;
        settings.take("clusters", 1);
        let report = Self {
            from_ms,
            to_ms,
            kind,
            unit: unit.ok_or_else(|| {
                Refusal::new("-t takes Seconds, Minutes or Hours; `berth report` has percentages")
            })?,
            tres: tres(options)?,
            is_tree: settings.take("tree", 2).is_some() && kind == Kind::ByAccount,
            is_grouped: settings.take("group", 1).is_some() && kind != Kind::ByAccount,
            users: settings.take("users", 1).unwrap_or_default(),
            accounts: settings.take("accounts", 1).unwrap_or_default(),
            format: settings.take("format", 1).unwrap_or_default(),
        };
        settings
            .finish("a report's Start, End, Accounts, Users, Format, Tree, Group and TopCount")?;
        Ok(report)
    }

    /// True if the report is about this account, or one above it.
    fn covers(&self, config: &SiteConfig, account: &str) -> bool {
        let accounts = Vec::from_iter(self.accounts.split_terminator(','));
        passes(&accounts, account)
            || config
                .lineage(account)
                .any(|(name, _)| passes(&accounts, name))
    }

    fn sums<'a>(&self, config: &'a SiteConfig, usage: &'a TeamUsage) -> Vec<Sum<'a>> {
        let (users, mut sums) = (
            Vec::from_iter(self.users.split_terminator(',')),
            BTreeMap::<_, [u64; 2]>::new(),
        );
        for row in usage
            .rows
            .iter()
            .filter(|row| passes(&users, &row.user) && self.covers(config, &row.team))
        {
            // A team may have been deleted.
            let teams = config
                .lineage(&row.team)
                .skip(1)
                .map(|(name, _)| name)
                .chain([&row.team]);
            let totals = teams.filter(|name| {
                self.kind == Kind::ByAccount && users.is_empty() && self.covers(config, name)
            });
            let account = if self.is_grouped { "" } else { &row.team };
            for key in totals
                .map(|name| (name.as_str(), ""))
                .chain([(account, row.user.as_str())])
            {
                let sum = sums.entry(key).or_default();
                *sum = [
                    sum[0].saturating_add(row.cpu_ms),
                    sum[1].saturating_add(row.gpu_ms),
                ];
            }
        }
        let mut sums = Vec::from_iter(sums);
        if self.kind == Kind::ByAccount {
            let order = BTreeMap::from_iter(
                tree(config)
                    .into_iter()
                    .map(|(name, _)| name.as_str())
                    .zip(0..),
            );
            sums.sort_by_key(|((account, _), _)| order.get(account).copied().unwrap_or(usize::MAX));
        } else {
            sums.sort_by_key(|(_, ms)| Reverse(ms[self.tres[0]]));
        }
        if let Kind::Top(count) = self.kind {
            sums.truncate(count);
        }
        sums
    }

    /// With the period that the rows cover, which may be wider than the requested one.
    fn banner(&self, usage: &TeamUsage, options: &Options, site: &Site) -> String {
        let title = match self.kind {
            Kind::ByAccount => "Cluster/Account/User Utilization".to_owned(),
            Kind::ByUser => "Cluster/User/Account Utilization".to_owned(),
            Kind::Top(count) => format!("Top {count} Users"),
        };
        let (from_ms, to_ms) = if usage.from_ms < usage.to_ms {
            (usage.from_ms, usage.to_ms)
        } else {
            (self.from_ms, self.to_ms)
        };
        let (start, end, seconds) = (
            site.time(from_ms),
            site.time(to_ms - 1),
            (to_ms - from_ms) / 1_000,
        );
        let (rule, what) = (
            "-".repeat(80),
            if options.has("tres") { "TRES" } else { "CPU" },
        );
        format!(
            "{rule}\n{title} {start} - {end} ({seconds} secs)\nUsage reported in {what} {}\n{rule}\n",
            self.unit.0
        )
    }

    /// Its text. `full_name` looks up a user.
    ///
    /// # Errors
    /// For an unknown field.
    pub fn text(
        &self,
        (config, usage): (&SiteConfig, &TeamUsage),
        options: &Options,
        site: &Site,
        full_name: &dyn Fn(&str) -> String,
    ) -> Result<String, Refusal> {
        let sums = self.sums(config, usage);
        let rows = Vec::from_iter(
            sums.iter()
                .flat_map(|(key, ms)| self.tres.iter().map(|at| (*key, TRES[*at], ms[*at]))),
        );
        let width = rows
            .iter()
            .map(|(.., ms)| (ms / 1_000).to_string().len())
            .fold(8, usize::max);
        let names = if self.kind == Kind::ByAccount {
            "Account,Login,Proper"
        } else {
            "Login,Proper,Account"
        };
        let amounts = if options.has("tres") {
            "TresName,Used"
        } else {
            "Used,Energy"
        };
        let sized = |name: &str| match () {
            () if abbreviates(name, "used", 1) => format!("Used%{width}"),
            () if abbreviates(name, "accounts", 1) && self.is_tree => "Account%-20".to_owned(),
            () => name.to_owned(),
        };
        let list = Vec::from_iter(
            or(self.format.as_str(), &format!("Cluster,{names},{amounts}"))
                .split(',')
                .map(sized),
        );
        let columns = format::sized_columns(FIELDS, &list.join(","))?;
        let table = format::lay_out_sized(
            &columns,
            &rows,
            options,
            |&((account, user), tres, ms), field| match field {
                "Cluster" => CLUSTER_NAME.to_owned(),
                "Account" if self.is_grouped => {
                    let rows = usage
                        .rows
                        .iter()
                        .filter(|row| row.user == user && self.covers(config, &row.team));
                    Vec::from_iter(rows.map(|row| row.team.as_str())).join(", ")
                }
                "Account" => Association {
                    account,
                    user,
                    partition: "",
                }
                .indented(config, |team| self.is_tree && self.covers(config, team)),
                "Login" => user.to_owned(),
                "Proper" if !user.is_empty() => full_name(user),
                "TresName" => tres.to_owned(),
                "Used" => format!("{:.0}", ms as f64 / self.unit.1 as f64),
                _ => String::new(),
            },
        );
        Ok(if options.has("noheader") {
            table
        } else {
            self.banner(usage, options, site) + &table
        })
    }
}
