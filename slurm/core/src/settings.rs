//! The `Key=Value` words of `scontrol update`, `create` and `delete`, as changes.

use berth_job::timestamp::Nearest;
use berth_types::{Amendment, JobUpdate, NewTimeLimit, QueueTerms, Revision, Window};

use crate::dependency::{self, Dependencies};
use crate::partition::{self, names};
use crate::show::Site;
use crate::{Refusal, values};

/// A reservation without an end lasts a year, as under Slurm.
const YEAR_MS: u64 = 365 * 86_400_000;
/// The flags of repeating reservations, and their intervals.
pub(crate) const REPEATS: [(&str, u64); 3] = [
    ("HOURLY", 3_600_000),
    ("DAILY", 86_400_000),
    ("WEEKLY", 604_800_000),
];

/// Keys in lower case, with their values.
#[derive(Clone, Debug, Default)]
pub struct Settings(Vec<(String, String)>);

/// What `scontrol update JobId=` changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobSettings {
    /// All that is the same for each job.
    pub update: JobUpdate,
    /// Jobs that come first, which have to be looked up.
    pub after: Option<Dependencies>,
    /// The new time limit.
    pub time_limit: Option<NewTimeLimit>,
}

/// True for the beginning of a keyword, with at least so many letters.
pub fn abbreviates(word: &str, keyword: &str, least: usize) -> bool {
    word.len() >= least && keyword.starts_with(&word.to_lowercase())
}

fn wrong(key: &str, value: &str) -> Refusal {
    Refusal::new(format!("Invalid {key} value: {value}"))
}

fn nodes(text: &str) -> Option<Vec<String>> {
    if text.eq_ignore_ascii_case("all") {
        Some(Vec::new())
    } else {
        values::nodes(text)
    }
}

impl Settings {
    /// A key without `=` stands before its value. The first may also stand before other keys.
    ///
    /// # Errors
    /// For a later key without a value.
    pub fn of(words: &[String]) -> Result<Self, Refusal> {
        let pair = |key: &str, value: &str| (key.to_lowercase(), value.to_owned());
        let (mut all, rest) = match words {
            [key, value, rest @ ..] if !key.contains('=') && !value.contains('=') => {
                (vec![pair(key, value)], rest)
            }
            [key, rest @ ..] if !key.contains('=') => (vec![pair(key, "")], rest),
            _ => (Vec::new(), words),
        };
        let mut rest = rest.iter();
        while let Some(word) = rest.next() {
            let (key, value) = word
                .split_once('=')
                .or_else(|| Some((word, rest.next().filter(|value| !value.contains('='))?)))
                .ok_or_else(|| Refusal::bare(format!("Invalid input: {word}\nRequest aborted")))?;
            all.push(match key.strip_suffix(['+', '-']) {
                Some(bare) => pair(bare, &format!("{}{value}", &key[bare.len()..])),
                None => pair(key, value),
            });
        }
        Ok(Self(all))
    }

    /// The last value of a key, which may be cut to so many letters. It counts as dealt with.
    pub fn take(&mut self, keyword: &str, least: usize) -> Option<String> {
        let own = self
            .0
            .extract_if(.., |(key, _)| abbreviates(key, keyword, least));
        own.last().map(|(_, value)| value)
    }

    /// The values of `Nodes` and `ExcNodeList`.
    pub fn node_lists(&mut self) -> impl Iterator<Item = &mut String> {
        let names_nodes =
            |key: &str| abbreviates(key, "nodes", 4) || abbreviates(key, "excnodelist", 3);
        self.0
            .iter_mut()
            .filter_map(move |(key, value)| names_nodes(key).then_some(value))
    }

    pub(crate) fn read<T>(
        &mut self,
        keyword: &str,
        least: usize,
        read: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, Refusal> {
        self.take(keyword, least)
            .map(|text| read(&text).ok_or_else(|| wrong(keyword, &text)))
            .transpose()
    }

    /// # Errors
    /// If a key is left. `known` says which there are.
    pub fn finish(self, known: &str) -> Result<(), Refusal> {
        self.0.first().map_or(Ok(()), |(key, _)| {
            Err(Refusal::new(format!(
                "Berth cannot set {key}: it sets {known}"
            )))
        })
    }

    /// # Errors
    /// For a key or a value that will not do.
    pub fn job(mut self, site: &Site) -> Result<JobSettings, Refusal> {
        let limit = |text: &str| match text.split_at_checked(1)? {
            ("+", more) => values::time_limit(more).map(NewTimeLimit::More),
            ("-", less) if less != "1" => values::time_limit(less).map(NewTimeLimit::Less),
            _ => values::time_limit(text).map(NewTimeLimit::Whole),
        };
        let nice = self.read("nice", 2, |text| text.parse::<i32>().ok())?;
        let moment = |text: &str| {
            let ms = values::moment(text, site.now_ms, &site.zone, Nearest::Next)?;
            Some(if ms > site.now_ms { ms } else { 0 })
        };
        let after = self.take("dependency", 1);
        let after = after
            .map(|text| dependency::read(&text, "Job dependency problem"))
            .transpose()?;
        let queues = self.take("partition", 2);
        let mut queues = queues
            .iter()
            .flat_map(|names| names.split(','))
            .map(str::to_owned);
        if after.as_ref().is_some_and(|own| own.one_at_a_time) {
            return Err(Refusal::new("`singleton` can only be set at submission"));
        }
        let revision = Revision {
            begin_ms: self.read("starttime", 2, moment)?.or(self.read(
                "eligibletime",
                2,
                moment,
            )?),
            queue: queues.next(),
            other_queues: queues.collect(),
            account: self.take("account", 2),
            qos: self.take("qos", 2),
            exclude_nodes: self.read("excnodelist", 3, values::nodes)?,
            ..Revision::default()
        };
        let time_limit = self.read("timelimit", 5, limit)?;
        let array_limit = self.read("arraytaskthrottle", 6, |text| text.parse().ok())?;
        let amendment = Amendment {
            name: self.take("jobname", 4).or(self.take("name", 2)),
            comment: self.take("comment", 3),
            priority: self
                .read("priority", 3, |text| text.parse().ok())?
                .or(nice.map(i32::saturating_neg)),
        };
        self.finish("a job's TimeLimit, JobName, Comment, Priority, Nice, ArrayTaskThrottle, Dependency, StartTime, Partition, Account, QOS and ExcNodeList; for more, submit it again")?;
        let update = JobUpdate {
            array_limit,
            ..JobUpdate::of(amendment, revision)
        };
        Ok(JobSettings {
            update,
            after,
            time_limit,
        })
    }

    /// # Errors
    /// For a key or a value that will not do.
    pub fn partition(mut self, terms: &mut QueueTerms) -> Result<(), Refusal> {
        if let Some(text) = self.take("jobdefaults", 4) {
            (terms.cpus_per_gpu, terms.mem_per_gpu_bytes) = (0, 0);
            self.0.extend(Self::of(&names(&text))?.0);
        }
        // An empty list would mean all nodes, and `+` or `-` would become part of a name.
        let is_partial = |(key, text): &&(String, String)| {
            text.starts_with(['+', '-']) && text != "-1"
                || text.trim_matches([' ', ',']).is_empty() && abbreviates(key, "nodes", 4)
        };
        if let Some((key, _)) = self.0.iter().find(is_partial) {
            return Err(Refusal::new(format!(
                "give the whole new value of {key}; State=INACTIVE closes a partition"
            )));
        }
        for (key, least, _, set) in partition::KEYS {
            self.read(&key.to_lowercase(), least, |text| set(terms, text))?;
        }
        if let Some(nodes) = self.read("nodes", 4, nodes)? {
            terms.nodes = nodes;
        }
        for (key, least, list) in [
            ("allowaccounts", 6, &mut terms.accounts),
            ("allowqos", 6, &mut terms.qos),
            ("denyaccounts", 5, &mut terms.denied_accounts),
            ("denyqos", 5, &mut terms.denied_qos),
        ] {
            if let Some(text) = self.take(key, least) {
                *list = names(&text);
            }
        }
        if let Some(name) = self.take("qos", 3) {
            terms.limits_qos = name;
        }
        let mode = |text: &str| {
            ["off", "requeue"]
                .iter()
                .position(|mode| mode.eq_ignore_ascii_case(text))
        };
        terms.preemptible = self
            .read("preemptmode", 3, mode)?
            .map(|at| at == 1)
            .or(terms.preemptible);
        let keys = partition::KEYS.map(|(key, ..)| key).join(", ");
        self.finish(&format!("a partition's Nodes, {keys}, AllowAccounts, DenyAccounts, AllowQos, DenyQos, QoS and PreemptMode; see `berth queue set`"))
    }

    /// Changes a reservation, which is new if it has no end. Returns how many of its nodes are to be chosen.
    ///
    /// # Errors
    /// For a key or a value that will not do, and for what a new one lacks.
    pub fn reservation(
        mut self,
        window: &mut Window,
        site: &Site,
    ) -> Result<Option<usize>, Refusal> {
        let moment = |text: &str| values::moment(text, site.now_ms, &site.zone, Nearest::Next);
        let (is_new, before_ms) = (
            window.until_ms == 0,
            window.until_ms.saturating_sub(window.from_ms),
        );
        let (from, until) = (
            self.read("starttime", 1, moment)?,
            self.read("endtime", 1, moment)?,
        );
        let lasts = self
            .read("duration", 1, values::time_limit)?
            .map(|ms| if ms == 0 { YEAR_MS } else { ms });
        let count = self.read("nodecnt", 5, |text| text.parse().ok())?;
        let named = self.read("nodes", 4, nodes)?.or(count.map(|_| Vec::new()));
        if is_new && (from.is_none() || until.or(lasts).is_none() || named.is_none()) {
            return Err(Refusal::new(
                "a reservation needs StartTime, Duration or EndTime, and NodeCnt or Nodes, which may be ALL",
            ));
        }
        window.from_ms = from.unwrap_or(window.from_ms);
        window.until_ms =
            until.unwrap_or(window.from_ms.saturating_add(lasts.unwrap_or(before_ms)));
        window.nodes = named.unwrap_or(std::mem::take(&mut window.nodes));
        for (key, own) in [
            ("users", &mut window.users),
            ("accounts", &mut window.accounts),
        ] {
            match self
                .take(key, 1)
                .as_deref()
                .map(|text| (text.get(..1), text))
            {
                Some((Some("+"), text)) => own.extend(names(&text[1..])),
                Some((Some("-"), text)) => own.retain(|name| !names(&text[1..]).contains(name)),
                Some((_, text)) => *own = names(text),
                None => {}
            }
        }
        for flag in names(&self.take("flags", 1).unwrap_or_default().to_lowercase()) {
            match flag.as_str() {
                _ if let Some((_, ms)) = REPEATS
                    .iter()
                    .find(|(name, _)| name.eq_ignore_ascii_case(&flag)) =>
                {
                    window.repeat_ms = *ms
                }
                "maint" => window.maintenance = true,
                // What runs there goes on in any case.
                "ignore_jobs" | "overlap" | "spec_nodes" | "static_alloc" => {}
                _ => {
                    return Err(Refusal::new(format!(
                        "Berth has no reservations with {flag}: make each by itself, with its nodes"
                    )));
                }
            }
        }
        self.finish(
            "a reservation's StartTime, EndTime, Duration, Nodes, NodeCnt, Users, Accounts and Flags",
        )?;
        Ok(count)
    }
}
