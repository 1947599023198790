//! The syntax of Slurm's configuration files, of `sacctmgr dump`, and of `sacctmgr -P show qos`.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;

use super::ledger::{Ledger, Outcome, Pair, Pairs, Record, Syntax, is_any};
use super::{Reader, Request};
use crate::{Refusal, values};

/// Most levels of `Include`.
const MAX_DEPTH: usize = 16;
/// The keys of `slurm.conf` that the rest of their line belongs to.
const RECORDS: &str = "NodeName|PartitionName|NodeSet|DownNodes";
/// Files beside `slurm.conf` that are only reported.
const OTHER_FILES: &str = "acct_gather.conf burst_buffer.conf cli_filter.lua helpers.conf job_container.conf job_submit.lua mpi.conf oci.conf plugstack.conf topology.yaml";
/// A table of QOS without one of these columns would hide a restriction.
const QOS_COLUMNS: &str = "Preempt PreemptMode Flags UsageThres UsageFactor GrpTRES GrpTRESMins GrpTRESRunMins GrpJobs GrpSubmit GrpWall MaxTRES MaxTRESPerNode
    MaxTRESMins MaxWall MaxTRESPU MaxJobsPU MaxSubmitPU MaxTRESPA MaxJobsPA MaxSubmitPA MinTRES";

/// The keys of `QOS+=a,b` and `QOS-=a,b`, which `sacctmgr load` takes and ColdFront writes.
pub(super) const QOS_EDITS: &str = "QOS+|QOS-|QosLevel+|QosLevel-";
pub(super) const NODES: Syntax<Vec<String>> = (values::nodes, "nodes, such as n[1-4]");
pub(super) const NUMBER: Syntax<u32> = (crate::partition::number, "a number");
pub(super) const TIME: Syntax<u64> = (crate::partition::time, "a time, such as 90 or 1-12:00:00");

/// The lines of all files. Nodes and partitions have what `DEFAULT` lines gave them.
#[derive(Default)]
pub(super) struct Files {
    /// The keys of `slurm.conf` that hold for the whole cluster.
    pub(super) cluster: Pairs,
    pub(super) records: Vec<Record>,
    pub(super) topology: Vec<Pairs>,
    pub(super) gres: Vec<Pairs>,
    pub(super) cgroup: Vec<Pairs>,
}

impl Files {
    pub(super) fn has(&self, kind: &str) -> bool {
        self.records.iter().any(|(head, _)| head.is(kind))
    }

    pub(super) fn take(&mut self, kinds: &str) -> Vec<Record> {
        self.records
            .extract_if(.., |(head, _)| head.is(kinds))
            .collect()
    }
}

struct Parser<'a, 'l> {
    read: Reader<'a>,
    ledger: &'a mut Ledger<'l>,
    main_file: &'a Path,
    cluster_name: Option<String>,
}

pub(super) fn read(
    request: &Request,
    read: Reader<'_>,
    ledger: &mut Ledger<'_>,
) -> Result<Files, Refusal> {
    let mut parser = Parser {
        read,
        ledger,
        main_file: Path::new(&request.file),
        cluster_name: None,
    };
    let (mut files, mut defaults) = (Files::default(), BTreeMap::<String, Vec<Rc<Pair>>>::new());
    for Pairs(mut pairs) in parser.lines(&request.file, 0)? {
        let start = pairs.iter().position(|pair| pair.is(RECORDS));
        files
            .cluster
            .0
            .extend(pairs.drain(..start.unwrap_or(pairs.len())));
        let Some((head, rest)) = pairs.split_first() else {
            continue;
        };
        let inherited = defaults.entry(head.key.to_lowercase()).or_default();
        if head.is("NodeName|PartitionName") && is_any(head.import(), "DEFAULT") {
            rest.iter()
                .for_each(|pair| pair.mark(Outcome::NotNeeded, "a default for later lines"));
            inherited.extend_from_slice(rest);
        } else {
            files
                .records
                .push((Rc::clone(head), Pairs([inherited, rest].concat())));
        }
    }
    if !files.has("NodeName|PartitionName") {
        return Err(Refusal::new(format!(
            "{} has neither NodeName nor PartitionName",
            request.file
        )));
    }
    for (name, lines) in [
        ("topology.conf", &mut files.topology),
        ("gres.conf", &mut files.gres),
        ("cgroup.conf", &mut files.cgroup),
    ] {
        let file = parser.beside(name);
        if read(&file) != Ok(None) {
            *lines = parser.lines(&file, 0)?;
        }
    }
    for name in OTHER_FILES.split(' ') {
        let file = parser.beside(name);
        if read(&file) != Ok(None) {
            let pair = parser.ledger.add(&file, "File", name);
            pair.mark(Outcome::NoEquivalent, "nothing in this file is imported");
        }
    }
    if let Some(file) = &request.accounts {
        files.records.extend(parser.dump(file)?);
    }
    if let Some(file) = &request.qos {
        if files.has("QOS") {
            return Err(Refusal::new(format!(
                "{file}: the dump has the QOS already; leave out --qos"
            )));
        }
        files.records.extend(parser.qos_table(file)?);
    }
    Ok(files)
}

fn is_key(word: &str) -> bool {
    !word.is_empty()
        && word
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_.".contains(c))
}

fn syntax_error(place: &str, text: &str, expected: &str) -> Refusal {
    Refusal::new(format!(
        "{place}: expected {expected}, found `{:.60}`",
        text.escape_debug().to_string()
    ))
}

/// Appends a line without its comment and escapes. True if the next line continues it.
fn unescape(line: &str, out: &mut String) -> bool {
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        let rest = chars.as_str();
        let is_last = || {
            !rest.starts_with('#') && matches!(rest.trim_start().chars().next(), None | Some('#'))
        };
        match c {
            '#' => break,
            '\\' if is_last() => return true,
            '\\' => out.extend(chars.next()),
            _ => out.push(c),
        }
    }
    false
}

/// The first key and value of a configuration line, and the rest.
fn first_pair(text: &str) -> Option<(&str, &str, &str)> {
    let (key, rest) = text.split_once('=')?;
    let (key, rest) = (key.trim(), rest.trim_start());
    let (value, rest) = match rest.strip_prefix('"') {
        Some(quoted) => quoted.split_once('"')?,
        None => rest.split_once(char::is_whitespace).unwrap_or((rest, "")),
    };
    is_key(key).then_some((key, value, rest.trim_start()))
}

/// The first value of a dump's line, and the rest. Nothing is escaped there: neither apostrophes nor the colon of `gres/gpu:a100=4`.
fn first_value<'t>(key: &str, text: &'t str) -> Option<(&'t str, &'t str)> {
    if let Some(quote) = text.chars().next().filter(|c| "'\"".contains(*c)) {
        let last = || Some((text[1..].strip_suffix(quote)?, ""));
        return text[1..].split_once(&format!("{quote}:")).or_else(last);
    }
    let is_in_type = |at: usize| {
        let item = text[..at].rsplit(',').next().unwrap_or_default();
        key.to_lowercase().contains("tres") && item.contains('/') && !item.contains('=')
    };
    let end = text
        .match_indices(':')
        .map(|(at, _)| at)
        .find(|at| !is_in_type(*at));
    Some(end.map_or((text, ""), |at| (&text[..at], &text[at + 1..])))
}

/// The lines that are neither empty nor comments, with their places.
fn placed<'t>(file: &'t str, text: &'t str) -> impl Iterator<Item = (String, &'t str)> {
    let lines = (1..).zip(text.lines().map(str::trim));
    let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    lines.map(move |(number, line): (u32, _)| (format!("{file}:{number}"), line))
}

impl Parser<'_, '_> {
    fn beside(&self, name: &str) -> String {
        let directory = self.main_file.parent().unwrap_or(Path::new(""));
        directory.join(name).display().to_string()
    }

    /// Comments may be in any encoding.
    fn text(&self, file: &str) -> Result<String, Refusal> {
        let bytes =
            (self.read)(file).and_then(|bytes| bytes.ok_or_else(|| "no such file".to_owned()));
        let bytes = bytes.map_err(|why| Refusal::new(format!("{file}: {why}")))?;
        Ok(berth_job::jobfile::decode(&bytes)
            .unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned()))
    }

    fn lines(&mut self, file: &str, depth: usize) -> Result<Vec<Pairs>, Refusal> {
        let (mut all, mut joined, mut starts) = (Vec::new(), String::new(), Vec::new());
        for (index, line) in self.text(file)?.lines().chain([""]).enumerate() {
            starts.push(joined.len());
            if unescape(line, &mut joined) {
                continue;
            }
            let (mut rest, mut pairs) = (joined.trim_start(), Pairs::default());
            while !rest.is_empty() {
                let later_lines = starts.len()
                    - starts.partition_point(|start| *start <= joined.len() - rest.len());
                let place = format!("{file}:{}", index + 1 - later_lines);
                let words = rest.split_once(char::is_whitespace);
                if let Some((key, name)) =
                    words.filter(|(key, _)| pairs.0.is_empty() && is_any(key, "Include"))
                {
                    let pair = self.ledger.add(&place, key, name.trim().trim_matches('"'));
                    all.extend(self.include(&pair, depth)?);
                    break;
                }
                let (key, value, behind) = first_pair(rest)
                    .ok_or_else(|| syntax_error(&place, rest, "Key=Value or Key=\"Value\""))?;
                if is_any(key, "ClusterName") {
                    self.cluster_name = Some(value.to_lowercase());
                }
                let pair = self.ledger.add(&place, key, value);
                pair.end.get_or_init(|| format!("{file}:{}", index + 1));
                pairs.0.push(pair);
                rest = behind;
            }
            all.extend(Some(pairs).filter(|pairs| !pairs.0.is_empty()));
            joined.clear();
            starts.clear();
        }
        Ok(all)
    }

    fn include(&mut self, pair: &Pair, depth: usize) -> Result<Vec<Pairs>, Refusal> {
        let file = self.beside(
            &pair
                .import()
                .replace("%c", self.cluster_name.as_deref().unwrap_or("%c")),
        );
        if depth >= MAX_DEPTH {
            return Err(pair.error("files include each other"));
        }
        self.text(&file)
            .map_err(|refusal| pair.error(&refusal.text))?;
        self.lines(&file, depth + 1)
    }

    fn dump(&mut self, file: &str) -> Result<Vec<Record>, Refusal> {
        let mut records = Vec::<Record>::new();
        for (place, line) in placed(file, &self.text(file)?) {
            let wrong = |text| {
                syntax_error(
                    &place,
                    text,
                    "a line of `sacctmgr dump`, such as User - 'ada':MaxJobs=2",
                )
            };
            let head = line
                .split_once(" - ")
                .filter(|(kind, _)| is_any(kind, "Cluster|Parent|Account|User|QOS"));
            let (kind, rest) = head.ok_or_else(|| wrong(line))?;
            let (name, mut rest) = first_value(kind, rest.trim()).ok_or_else(|| wrong(rest))?;
            let (head, mut pairs) = (self.ledger.add(&place, kind, name), Pairs::default());
            while !rest.is_empty() {
                let pair = rest.split_once('=').filter(|(key, _)| {
                    (is_key(key) || is_any(key, QOS_EDITS)) && !head.is("Parent")
                });
                let pair = pair.and_then(|(key, text)| Some((key, first_value(key, text)?)));
                let (key, (value, behind)) = pair.ok_or_else(|| wrong(rest))?;
                pairs.0.push(self.ledger.add(&place, key, value));
                rest = behind;
            }
            records.push((head, pairs));
        }
        let mut clusters = records
            .iter()
            .map(|(head, _)| head)
            .filter(|head| head.is("Cluster"));
        match (clusters.next(), &self.cluster_name) {
            (None, _) => Err(Refusal::new(format!(
                "{file} has no Cluster line: write it with `sacctmgr dump CLUSTER File=FILE`"
            ))),
            (Some(head), Some(name)) if !head.value.eq_ignore_ascii_case(name) => Err(head.error(
                &format!("slurm.conf is that of `{name}`: dump that cluster"),
            )),
            _ => Ok(records),
        }
    }

    fn qos_table(&mut self, file: &str) -> Result<Vec<Record>, Refusal> {
        let text = self.text(file)?;
        let mut rows =
            placed(file, &text).map(|(place, line)| (place, Vec::from_iter(line.split('|'))));
        let (_, titles) = rows.next().unwrap_or_default();
        let wrong = |place: &str, what: String| {
            Refusal::new(format!(
                "{place}: {what}: write it with `sacctmgr -P show qos`"
            ))
        };
        if titles.first() != Some(&"Name") {
            return Err(wrong(file, "it does not begin with `Name|`".to_owned()));
        }
        if let Some(title) = QOS_COLUMNS
            .split_whitespace()
            .find(|title| !titles.contains(title))
        {
            return Err(wrong(file, format!("it has no column {title}")));
        }
        let record = |(place, cells): (String, Vec<&str>)| {
            if cells.len() != titles.len() {
                return Err(wrong(
                    &place,
                    format!("{} columns instead of {}", cells.len(), titles.len()),
                ));
            }
            let head = self.ledger.add(&place, "QOS", cells[0]);
            let filled = titles
                .iter()
                .zip(cells)
                .skip(1)
                .filter(|(_, cell)| !cell.is_empty());
            Ok((
                head,
                Pairs(
                    filled
                        .map(|(title, cell)| self.ledger.add(&place, title, cell))
                        .collect(),
                ),
            ))
        };
        rows.map(record).collect()
    }
}
