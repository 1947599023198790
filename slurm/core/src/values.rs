//! Values as Slurm's options have them.

use std::time::Duration;

use berth_job::timestamp::{self, Nearest};
use berth_job::{Files, NoFiles};
use berth_types::{Indices, JobId, hostlist};
use jiff::tz::TimeZone;

/// Most nodes of a list.
const MAX_NODES: usize = 1 << 16;
/// From 1, as Linux numbers them.
const SIGNALS: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";

/// Milliseconds of `MIN`, `MIN:SEC`, `H:MIN:SEC`, `D-H`, `D-H:MIN` or `D-H:MIN:SEC`, up to whole minutes; 0 for no limit.
pub fn time_limit(text: &str) -> Option<u64> {
    let text = text.trim();
    if ["infinite", "unlimited", "-1"].contains(&text.to_lowercase().as_str()) {
        return Some(0);
    }
    let number = |text: &str| text.parse::<u32>().ok().map(u64::from);
    let (days, rest) = match text.split_once('-') {
        Some((days, rest)) => (Some(number(days)?), rest),
        None => (None, text),
    };
    let parts: Vec<u64> = rest.split(':').map(number).collect::<Option<_>>()?;
    let (hours, minutes, seconds) = match (days, &parts[..]) {
        (_, &[hours, minutes, seconds]) => (hours, minutes, seconds),
        (Some(_), &[hours, minutes]) => (hours, minutes, 0),
        (Some(_), &[hours]) => (hours, 0, 0),
        (None, &[minutes, seconds]) => (0, minutes, seconds),
        (None, &[minutes]) => (0, minutes, 0),
        _ => return None,
    };
    Some(((days.unwrap_or(0) * 24 + hours) * 60 + minutes + seconds.div_ceil(60)) * 60_000)
}

/// Bytes of `500`, `2G` or `1GB`; a bare number is in MiB.
pub fn memory(text: &str) -> Option<u64> {
    let text = text.trim().to_uppercase();
    let (digits, unit) = text.split_at(
        text.find(|c: char| !c.is_ascii_digit())
            .unwrap_or(text.len()),
    );
    let shift = match unit {
        "K" | "KB" | "KIB" => 10,
        "" | "M" | "MB" | "MIB" => 20,
        "G" | "GB" | "GIB" => 30,
        "T" | "TB" | "TIB" => 40,
        _ => return None,
    };
    digits
        .parse::<u64>()
        .ok()?
        .checked_mul(1 << shift)?
        .checked_next_multiple_of(1 << 20)
}

/// The model, perhaps empty, and the number of `2` or `a100:2`.
pub fn gpus(text: &str) -> Option<(&str, u32)> {
    let text = text.trim();
    match text.rsplit_once(':') {
        Some((model, count)) => Some((model, count.parse().ok()?)),
        None if text.is_empty() => None,
        None => Some(text.parse().map_or((text, 1), |count| ("", count))),
    }
}

/// The same of `gpu`, `gpu:2` or `gres/gpu:a100:2`. Nodes have no other resources.
pub fn gres(text: &str) -> Option<(&str, u32)> {
    // Any node has none of a resource.
    let mut wanted = text.trim().split(',').filter(|item| !item.ends_with(":0"));
    let (text, None) = (wanted.next().unwrap_or_default(), wanted.next()) else {
        return None;
    };
    match text
        .strip_prefix("gres/")
        .or(text.strip_prefix("gres:"))
        .unwrap_or(text)
    {
        "" | "none" | "NONE" => Some(("", 0)),
        "gpu" => Some(("", 1)),
        own => gpus(own.strip_prefix("gpu:")?),
    }
}

/// The least and the most of `2`, `2-4`, `-4` or `1k`.
pub fn range(text: &str) -> Option<(u32, u32)> {
    let (least, most) = text.split_once('-').unwrap_or((text, text));
    let count = |text: &str| match text.trim().strip_suffix(['k', 'K']) {
        Some(thousands) => thousands.parse::<u32>().ok()?.checked_mul(1_024),
        None => text.trim().parse().ok(),
    };
    Some((
        if least.is_empty() { 1 } else { count(least)? },
        count(most)?,
    ))
    .filter(|(least, most)| least <= most)
}

/// The number of `USR1`, `SIGUSR1` or `10`.
pub fn signal(text: &str) -> Option<u8> {
    let name = text.trim().to_uppercase();
    let named = SIGNALS
        .split(' ')
        .zip(1..)
        .find(|(own, _)| *own == name.trim_start_matches("SIG"));
    named
        .map(|(_, number)| number)
        .or_else(|| name.parse().ok())
        .filter(|number| (1..=64).contains(number))
}

/// What `strsignal` calls one.
pub fn signal_text(number: u32) -> String {
    const TEXTS: &str = "Hangup,Interrupt,Quit,Illegal instruction,Trace/breakpoint trap,Aborted,Bus error,Floating point exception,Killed,\
        User defined signal 1,Segmentation fault,User defined signal 2,Broken pipe,Alarm clock,Terminated";
    let known = TEXTS.split(',').zip(1..).find(|(_, own)| *own == number);
    known.map_or_else(|| format!("Signal {number}"), |(text, _)| text.to_owned())
}

/// The names in `n[1-3],m`, which may also have spaces between them.
pub fn nodes(text: &str) -> Option<Vec<String>> {
    let lists = text
        .split_whitespace()
        .map(|list| unfold(list.trim_matches(',')));
    Some(lists.collect::<Option<Vec<_>>>()?.concat())
}

/// In Slurm's order: the last range of a name varies fastest, then the first, the second and so on.
fn unfold(list: &str) -> Option<Vec<String>> {
    let plain = hostlist::unfold(list, MAX_NODES).ok()?;
    let is_deep = |pattern: &str| (3..=8).contains(&pattern.matches('[').count());
    if !outside_brackets(list).any(is_deep) {
        return Some(plain);
    }
    let mut names = Vec::new();
    for pattern in outside_brackets(list) {
        let Some((open, _)) = pattern
            .rmatch_indices('[')
            .nth(1)
            .filter(|_| is_deep(pattern))
        else {
            names.extend(unfold(pattern)?);
            continue;
        };
        let (range, rest) = pattern[open..].split_once(']')?;
        for number in unfold(&format!("n{range}]"))? {
            names.extend(unfold(&[&pattern[..open], &number[1..], rest].concat())?);
        }
    }
    Some(names)
}

/// The parts between commas and spaces that are in no brackets.
fn outside_brackets(text: &str) -> impl Iterator<Item = &str> {
    let mut is_inside = false;
    text.split(move |c| {
        is_inside = (is_inside || c == '[') && c != ']';
        !is_inside && (c == ',' || c == ' ')
    })
}

/// A value of `--distribution` with the defaults that `*` stands for.
pub fn distribution(text: &str) -> Option<String> {
    let text = text.to_lowercase();
    if ["", "pack", "nopack"].contains(&text.as_str())
        || text.starts_with("plane")
        || text.starts_with("arbitrary")
    {
        return Some(text);
    }
    let (levels, packing) = text.split_at(text.find(',').unwrap_or(text.len()));
    let mut kinds = Vec::new();
    for (level, kind) in levels.split(':').enumerate() {
        kinds.push(match (level, kind) {
            (0, "*") => "block",
            (1, "*") => "cyclic",
            (2, "*") => kinds[1],
            (0..=2, "block" | "cyclic") | (1..=2, "fcyclic") => kind,
            _ => return None,
        });
    }
    ["", ",pack", ",nopack"]
        .contains(&packing)
        .then(|| kinds.join(":") + packing)
}

/// What `a&(b|c)` asks for, as alternatives.
pub fn features(text: &str) -> Option<Vec<String>> {
    const MOST: usize = 64;
    fn any(rest: &mut &str, depth: usize) -> Option<Vec<String>> {
        let mut found = all(rest, depth)?;
        while let Some(behind) = rest.strip_prefix('|') {
            *rest = behind;
            found.extend(all(rest, depth)?);
        }
        Some(found)
    }
    fn all(rest: &mut &str, depth: usize) -> Option<Vec<String>> {
        let mut found = one(rest, depth)?;
        while let Some(behind) = rest.strip_prefix(['&', ',']) {
            *rest = behind;
            let more = one(rest, depth).filter(|more| more.len() * found.len() <= MOST)?;
            found = found
                .iter()
                .flat_map(|own| more.iter().map(move |other| format!("{own}&{other}")))
                .collect();
        }
        Some(found)
    }
    fn one(rest: &mut &str, depth: usize) -> Option<Vec<String>> {
        if let Some(behind) = rest.strip_prefix(['(', '[']).filter(|_| depth < MOST) {
            *rest = behind;
            let found = any(rest, depth + 1)?;
            *rest = rest.strip_prefix([')', ']'])?;
            return Some(found);
        }
        let (name, behind) =
            rest.split_at(rest.find(|c| "&|,()[]*".contains(c)).unwrap_or(rest.len()));
        *rest = behind;
        (!name.is_empty()).then(|| vec![name.to_owned()])
    }
    let bare = text.replace([' ', '"'], "");
    let mut rest = bare.as_str();
    if rest.is_empty() {
        return Some(Vec::new());
    }
    any(&mut rest, 0).filter(|_| rest.is_empty())
}

/// Milliseconds since the epoch of `now+1hour`, `16:00`, `2026-12-24T20:00` and the like, in local time.
pub fn moment(text: &str, now_ms: u64, zone: &TimeZone, nearest: Nearest) -> Option<u64> {
    struct Local<'a>(&'a TimeZone);
    impl Files for Local<'_> {
        fn read(&self, path: &std::path::Path) -> std::io::Result<String> {
            NoFiles.read(path)
        }
        fn list(&self, _: &std::path::Path) -> Vec<std::path::PathBuf> {
            Vec::new()
        }
        fn exists(&self, _: &std::path::Path) -> bool {
            false
        }
        fn time_zone(&self, _: &str) -> Option<TimeZone> {
            Some(self.0.clone())
        }
    }
    let text = text.trim();
    if let Some(rest) = text.to_lowercase().strip_prefix("now") {
        return now_ms.checked_add_signed(if rest.is_empty() { 0 } else { span_ms(rest)? });
    }
    let said = with_day(&text.to_lowercase(), now_ms, zone)
        .or_else(|| time_of_day(&text.to_lowercase()))
        .or_else(|| american_date(text, now_ms, zone))
        .unwrap_or_else(|| text.to_owned());
    let at = timestamp::read(
        &format!("{said} Here/Local"),
        Duration::from_millis(now_ms),
        nearest,
        &Local(zone),
    );
    u64::try_from(at.ok()??.as_millis()).ok()
}

/// `noon` or `4:30pm` on a clock of 24 hours.
fn time_of_day(text: &str) -> Option<String> {
    let words = [
        ("midnight", 0),
        ("elevenses", 11),
        ("noon", 12),
        ("fika", 15),
        ("teatime", 16),
    ];
    if let Some((_, hour)) = words.into_iter().find(|(word, _)| *word == text) {
        return Some(format!("{hour:02}:00"));
    }
    let (clock, offset) = text
        .strip_suffix("am")
        .zip(Some(0))
        .or(text.strip_suffix("pm").zip(Some(12)))?;
    let (hour, rest) = clock.trim().split_once(':')?;
    let hour = hour.parse::<u8>().ok().filter(|hour| *hour <= 12)?;
    Some(format!("{:02}:{rest}", hour % 12 + offset))
}

/// `noon-tomorrow` or `today 16:00` with a date.
fn with_day(text: &str, now_ms: u64, zone: &TimeZone) -> Option<String> {
    let word = ["today", "tomorrow"]
        .into_iter()
        .find(|word| text.contains(word))?;
    let rest = text.replace(word, "");
    let time = Some(rest.trim_matches(['-', ' ']))
        .filter(|time| !time.is_empty())
        .unwrap_or("00:00");
    let today = zone
        .to_datetime(jiff::Timestamp::from_millisecond(i64::try_from(now_ms).ok()?).ok()?)
        .date();
    let date = if word == "today" {
        today
    } else {
        today.tomorrow().ok()?
    };
    Some(format!(
        "{date} {}",
        time_of_day(time).as_deref().unwrap_or(time)
    ))
}

/// Of `+2hours` or `-90`.
fn span_ms(text: &str) -> Option<i64> {
    let (number, unit) = text.split_at(
        text.find(|c: char| c.is_ascii_alphabetic())
            .unwrap_or(text.len()),
    );
    let units = [
        ("seconds", 1),
        ("minutes", 60),
        ("hours", 3_600),
        ("days", 86_400),
        ("weeks", 604_800),
    ];
    let (_, seconds) = units.into_iter().find(|(name, _)| name.starts_with(unit))?;
    number
        .trim()
        .parse::<i64>()
        .ok()?
        .checked_mul(seconds * 1_000)
}

/// `MMDD[YY]`, `MM/DD[/YY]` or `MM.DD[.YY]`, perhaps with `-HH:MM`, with the year first.
fn american_date(text: &str, now_ms: u64, zone: &TimeZone) -> Option<String> {
    let (date, time) = text.split_once('-').unwrap_or((text, "00:00"));
    let digits = date.replace(['/', '.'], "");
    if !time.contains(':')
        || time.contains('-')
        || !digits.bytes().all(|byte| byte.is_ascii_digit())
    {
        return None;
    }
    let year = match digits.len() {
        4 => zone
            .to_datetime(jiff::Timestamp::from_millisecond(i64::try_from(now_ms).ok()?).ok()?)
            .year()
            .to_string(),
        6 => format!("20{}", &digits[4..]),
        _ => return None,
    };
    Some(format!("{year}-{}-{} {time}", &digits[..2], &digits[2..4]))
}

/// A job as commands name it: `7`, `7_3`, `7_[1-4]`, `7+1`, each perhaps with a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Named {
    /// The job, or the array.
    pub job: JobId,
    /// Some elements of the array.
    pub elements: Option<Indices>,
    /// A number, or [`SCRIPT_STEP`](berth_types::slurm_job::SCRIPT_STEP).
    pub step: Option<u32>,
    /// The number behind `+`.
    pub component: Option<usize>,
}

impl std::fmt::Display for Named {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.elements {
            None => write!(out, "{}", self.job),
            Some(one) if one.len() == 1 => write!(out, "{}_{one}", self.job),
            Some(some) => write!(out, "{}_[{some}]", self.job),
        }
    }
}

impl Named {
    /// Reads one.
    pub fn of(text: &str) -> Option<Self> {
        let (job, step) = match text.trim().split_once('.') {
            Some((job, "batch")) => (job, Some(berth_types::slurm_job::SCRIPT_STEP)),
            Some((job, step)) => (job, Some(step.parse().ok()?)),
            None => (text.trim(), None),
        };
        let (job, component) = match job.split_once('+') {
            Some((job, component)) => (job, Some(component.parse().ok()?)),
            None => (job, None),
        };
        let (job, elements) = match job.split_once('_') {
            Some((job, "*")) => (job, None),
            Some((job, some)) => (
                job,
                Some(
                    some.trim_matches(['[', ']'])
                        .split('%')
                        .next()?
                        .parse()
                        .ok()?,
                ),
            ),
            None => (job, None),
        };
        Some(Self {
            job: JobId(job.parse().ok()?),
            elements,
            step,
            component,
        })
    }

    /// Reads some with commas or spaces between them. The error is the first that is none.
    pub fn all(text: &str) -> Result<Vec<Self>, String> {
        outside_brackets(text)
            .filter(|part| !part.is_empty())
            .map(|part| Self::of(part).ok_or_else(|| part.to_owned()))
            .collect()
    }
}
