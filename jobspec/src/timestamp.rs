//! Moments as people write them: a day, a time of day, or both, and perhaps a zone. Without a zone they are in UTC.

use std::time::Duration;

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use jiff::{SignedDuration, Span, Timestamp};

use crate::files::Files;

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
/// Days that have a name, counted from today.
const DAYS: [(&str, i64); 3] = [("yesterday", -1), ("today", 0), ("tomorrow", 1)];
/// Hours that have a name in Slurm.
const HOURS: [(&str, i64); 5] = [
    ("midnight", 0),
    ("elevenses", 11),
    ("noon", 12),
    ("fika", 15),
    ("teatime", 16),
];
/// No zone is further from UTC.
const MAX_OFFSET_HOURS: i32 = 14;
const A_ZONE: &str =
    "give a zone such as Europe/Berlin or America/New_York, or an offset such as +02:00";

/// Which day is meant by a time of day alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nearest {
    /// Today, or tomorrow if that time is over.
    Next,
    /// Today, or yesterday if that time is still to come.
    Previous,
}

/// A text that is written like a moment, and is none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoMoment {
    /// What is wrong with it.
    pub what: String,
    /// What would be right.
    pub hint: String,
}

fn wrong(what: impl Into<String>, hint: impl Into<String>) -> NoMoment {
    let (what, hint) = (what.into(), hint.into());
    NoMoment { what, hint }
}

enum Day {
    Date(Date),
    FromToday(i64),
}

/// The time since the epoch that a text means; `None` if it begins with neither a day nor a time of day.
///
/// # Errors
/// If the calendar has no such day, the zone is unknown, or its clocks show that time never or twice.
pub fn read(
    text: &str,
    now: Duration,
    nearest: Nearest,
    files: &dyn Files,
) -> Result<Option<Duration>, NoMoment> {
    let mut rest = text.trim();
    let (day, time) = (take_day(&mut rest)?, take_time(&mut rest)?);
    if day.is_none() && time.is_none() {
        return Ok(None);
    }
    let offset = match time {
        Some(_) => take_offset(&mut rest)?,
        None => None,
    };
    let name = rest.trim().trim_matches(['[', ']']);
    let zone = match offset {
        // Programs write an abbreviation behind the offset, which says it all.
        Some(offset) if name.chars().all(|c| c.is_ascii_alphabetic()) => offset.to_time_zone(),
        _ => zone(name, files)?,
    };
    let out_of_range = || {
        wrong(
            "is not between 1970 and 9999",
            "give a later or an earlier time",
        )
    };
    let now = SignedDuration::try_from(now).and_then(Timestamp::from_duration);
    let now = zone.to_datetime(now.map_err(|_| out_of_range())?);
    let clock = time.unwrap_or(Time::midnight());
    let from_today = |days: i64| now.date().saturating_add(Span::new().days(days));
    let date = match (day, nearest) {
        (Some(Day::Date(date)), _) => date,
        (Some(Day::FromToday(days)), _) => from_today(days),
        (None, Nearest::Next) => from_today(i64::from(clock < now.time())),
        (None, Nearest::Previous) => from_today(-i64::from(clock > now.time())),
    };
    let local = date.to_datetime(clock);
    let offset = offset_at(local, &zone, offset, time.is_none())?;
    let since = local.duration_since(EPOCH) - SignedDuration::from_secs(offset.seconds().into());
    Duration::try_from(since)
        .map(Some)
        .map_err(|_| out_of_range())
}

/// How far the zone's clocks are ahead of UTC when they show this. A `given` offset chooses where they show it twice.
fn offset_at(
    local: DateTime,
    zone: &TimeZone,
    given: Option<Offset>,
    is_whole_day: bool,
) -> Result<Offset, NoMoment> {
    let name = zone.iana_name().unwrap_or("its zone");
    let (day, time) = (local.date(), local.strftime("%H:%M"));
    match (zone.to_ambiguous_timestamp(local).offset(), given) {
        (AmbiguousOffset::Unambiguous { offset }, _)
            if given.is_none_or(|given| given == offset) =>
        {
            Ok(offset)
        }
        (AmbiguousOffset::Fold { before, after }, Some(given))
            if given == before || given == after =>
        {
            Ok(given)
        }
        // Some zones change their clocks at midnight; their days begin all the same.
        (AmbiguousOffset::Gap { before, .. } | AmbiguousOffset::Fold { before, .. }, _)
            if is_whole_day =>
        {
            Ok(before)
        }
        (AmbiguousOffset::Unambiguous { offset }, _) => Err(wrong(
            format!("has another offset than {name}, which has {offset} then"),
            "drop the offset or the zone",
        )),
        (AmbiguousOffset::Gap { before, after }, _) => Err(wrong(
            format!("does not exist: on {day} the clocks of {name} skip {time}"),
            format!(
                "give a later time, such as \"{}\"",
                local
                    .saturating_add(after.duration_since(before))
                    .strftime(&format!("%F %H:%M {name}"))
            ),
        )),
        (AmbiguousOffset::Fold { before, after }, _) => Err(wrong(
            format!("exists twice: on {day} the clocks of {name} are set back"),
            format!(
                "write \"{day} {time}{before}\" for the first, or \"{day} {time}{after}\" for the second"
            ),
        )),
    }
}

fn zone(name: &str, files: &dyn Files) -> Result<TimeZone, NoMoment> {
    if ["", "Z", "UTC", "GMT"]
        .iter()
        .any(|utc| name.eq_ignore_ascii_case(utc))
    {
        return Ok(TimeZone::UTC);
    }
    // The database has some abbreviations, but `EST` there knows no summer, and `CST` is in China, Cuba and Chicago.
    let found = name.contains('/').then(|| files.time_zone(name)).flatten();
    found.ok_or_else(|| {
        wrong(
            format!("ends in `{}`, which is no zone", name.escape_debug()),
            A_ZONE,
        )
    })
}

/// Takes a word from the start of a text, in small or capital letters.
fn take_word(rest: &mut &str, word: &str) -> bool {
    let parts = rest.trim_start().split_at_checked(word.len());
    let is_it = |(start, after): &(&str, &str)| {
        start.eq_ignore_ascii_case(word) && !after.starts_with(char::is_alphabetic)
    };
    parts
        .filter(is_it)
        .map(|(_, after)| *rest = after)
        .is_some()
}

fn take_named(rest: &mut &str, names: &[(&str, i64)]) -> Option<i64> {
    let found = names.iter().find(|(name, _)| take_word(rest, name));
    found.map(|(_, number)| *number)
}

/// The digits and these signs at the start of a text, and what follows.
fn split_digits<'t>(text: &'t str, signs: &str) -> (&'t str, &'t str) {
    let end = text.find(|c: char| !c.is_ascii_digit() && !signs.contains(c));
    text.split_at(end.unwrap_or(text.len()))
}

fn take_day(rest: &mut &str) -> Result<Option<Day>, NoMoment> {
    if let Some(days) = take_named(rest, &DAYS) {
        return Ok(Some(Day::FromToday(days)));
    }
    let (text, after) = split_digits(rest, "-/.");
    if text.matches(['-', '/', '.']).count() != 2 {
        return Ok(None);
    }
    let hint = "write year, month and day, such as 2026-12-24";
    if split_digits(text, "").0.len() != 4 {
        return Err(wrong("does not begin with the year", hint));
    }
    let date = Date::strptime("%Y-%m-%d", text.replace(['/', '.'], "-"));
    let date = date.map_err(|_| wrong("is no day of the calendar", hint))?;
    let time = after.strip_prefix(['T', 't']);
    *rest = time
        .filter(|time| time.starts_with(|c: char| c.is_ascii_digit()))
        .unwrap_or(after);
    Ok(Some(Day::Date(date)))
}

fn take_time(rest: &mut &str) -> Result<Option<Time>, NoMoment> {
    if let Some(hour) = take_named(rest, &HOURS) {
        return Ok(Some(
            Time::midnight().wrapping_add(SignedDuration::from_hours(hour)),
        ));
    }
    let (text, mut after) = split_digits(rest.trim_start(), ":.");
    let half = ["am", "pm"]
        .into_iter()
        .find(|half| take_word(&mut after, half));
    let below_hour = match text.matches(':').count() {
        0 if half.is_none() => return Ok(None),
        0 => "",
        1 => ":%M",
        _ => ":%M:%S%.f",
    };
    let time = match half {
        Some(half) => Time::strptime(format!("%I{below_hour} %p"), format!("{text} {half}")),
        None => Time::strptime(format!("%H{below_hour}"), text),
    };
    *rest = after;
    time.map(Some)
        .map_err(|_| wrong("is no time of day", "from 00:00 to 23:59:59"))
}

/// `+02:00`, `+0200`, `+2` or `UTC+2`: ahead of UTC, as people mean it, and not behind it as in `TZ`.
fn take_offset(rest: &mut &str) -> Result<Option<Offset>, NoMoment> {
    let mut text = *rest;
    let _ = take_word(&mut text, "UTC") || take_word(&mut text, "GMT");
    let (sign, text) = match text.trim_start().split_at_checked(1) {
        Some(("+", text)) => (1, text),
        Some(("-", text)) => (-1, text),
        _ => return Ok(None),
    };
    let (digits, after) = split_digits(text, ":");
    let (hours, minutes) = match digits.split_once(':') {
        Some(parts) => parts,
        None if digits.len() == 4 => digits.split_at(2),
        None => (digits, "00"),
    };
    let offset = match (hours.parse(), minutes.parse::<i32>()) {
        (Ok(hours @ ..=MAX_OFFSET_HOURS), Ok(past @ ..60)) if minutes.len() == 2 => {
            Offset::from_seconds(sign * (hours * 60 + past) * 60).ok()
        }
        _ => None,
    };
    *rest = after;
    offset
        .map(Some)
        .ok_or_else(|| wrong("has an offset that no zone has", A_ZONE))
}

/// RFC 3339 in UTC, with milliseconds; the last second of 9999 for what is later.
pub fn rfc3339(ms: u64) -> String {
    const LAST: DateTime = DateTime::constant(9999, 12, 31, 23, 59, 59, 0);
    let since = SignedDuration::from_millis(i64::try_from(ms).unwrap_or(i64::MAX));
    format!("{:.3}Z", EPOCH.saturating_add(since).min(LAST))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NoFiles;

    /// 2026-12-24 12:00 UTC.
    const NOW: Duration = Duration::from_secs(1_798_113_600);

    fn utc(text: &str, now: Duration, nearest: Nearest) -> String {
        let at = read(text, now, nearest, &NoFiles).unwrap_or_else(|e| panic!("{text}: {e:?}"));
        let written = rfc3339(at.unwrap().as_millis().try_into().unwrap());
        written.replace(":00.000Z", "")
    }

    #[test]
    fn moments_are_in_their_zone_or_else_in_utc() {
        for (text, expected) in [
            ("2026-12-25", "2026-12-25T00:00"),
            ("2026-12-24 20:00", "2026-12-24T20:00"),
            ("2026/12/24 8:05", "2026-12-24T08:05"),
            ("2026-12-24T20:00:01.25Z", "2026-12-24T20:00:01.250Z"),
            ("2026-12-24t20:00z", "2026-12-24T20:00"),
            ("2026-12-24T20:00:00+02:00", "2026-12-24T18:00"),
            ("2026-12-24 20:00:00 -5", "2026-12-25T01:00"),
            ("2026-12-24 20:00 +0530", "2026-12-24T14:30"),
            ("2026-12-24 20:00 UTC+2", "2026-12-24T18:00"),
            ("2026-12-24 20:00:00 +0100 CET", "2026-12-24T19:00"),
            ("2026-12-24 20:00 Europe/Berlin", "2026-12-24T19:00"),
            ("2027-07-01 20:00 europe/berlin", "2027-07-01T18:00"),
            ("2026-12-25 America/New_York", "2026-12-25T05:00"),
            (
                "2027-10-31T02:30:00+01:00[Europe/Berlin]",
                "2027-10-31T01:30",
            ),
            ("2027-10-31 02:30+02", "2027-10-31T00:30"),
            // That day has no midnight there.
            ("2018-11-04 America/Sao_Paulo", "2018-11-04T03:00"),
            ("2016-12-31 23:59:60", "2016-12-31T23:59:59.000Z"),
            ("9999-12-31", "9999-12-31T00:00"),
            ("20:00", "2026-12-24T20:00"),
            ("12:00", "2026-12-24T12:00"),
            ("10:00:00", "2026-12-25T10:00"),
            ("12:30 Europe/Berlin", "2026-12-25T11:30"),
            // There it is the 25th already.
            ("02:00 Pacific/Auckland", "2026-12-24T13:00"),
            ("4pm", "2026-12-24T16:00"),
            ("12:15 AM America/Chicago", "2026-12-25T06:15"),
            ("midnight", "2026-12-25T00:00"),
            ("tomorrow", "2026-12-25T00:00"),
            ("Tomorrow noon Asia/Tokyo", "2026-12-25T03:00"),
        ] {
            assert_eq!(utc(text, NOW, Nearest::Next), expected, "{text}");
        }
        assert_eq!(utc("13:00", NOW, Nearest::Previous), "2026-12-23T13:00");
        assert_eq!(
            utc("13:00+02:00", NOW, Nearest::Previous),
            "2026-12-24T11:00"
        );
    }

    #[test]
    fn the_next_day_may_have_23_hours() {
        let eve = read("2027-03-27 12:00", NOW, Nearest::Next, &NoFiles);
        let eve = eve.unwrap().unwrap();
        assert_eq!(
            utc("09:00 Europe/Berlin", eve, Nearest::Next),
            "2027-03-28T07:00"
        );
        assert!(read("02:30 Europe/Berlin", eve, Nearest::Next, &NoFiles).is_err());
    }

    #[test]
    fn what_is_no_moment_says_why() {
        for (text, what, hint) in [
            (
                "2027-03-28 02:30 Europe/Berlin",
                "does not exist",
                "\"2027-03-28 03:30 Europe/Berlin\"",
            ),
            (
                "2027-10-31 02:30 Europe/Berlin",
                "exists twice",
                "\"2027-10-31 02:30+01\" for the second",
            ),
            (
                "2026-12-24 20:00+02:00 Europe/Berlin",
                "which has +01",
                "drop",
            ),
            ("2026-12-24 20:00 EST", "`EST`", "America/New_York"),
            (
                "2026-12-24 20:00 Europe/Bonn",
                "`Europe/Bonn`",
                "Europe/Berlin",
            ),
            ("2026-12-24 20:00+25:00", "offset", "+02:00"),
            ("2027-02-29", "no day", "2026-12-24"),
            ("01/02/2027", "the year", "2026-12-24"),
            ("2026-12-24 25:00", "no time of day", "23:59"),
            ("13pm", "no time of day", "23:59"),
            ("1969-12-31", "1970", "later"),
        ] {
            let told = read(text, NOW, Nearest::Next, &NoFiles).unwrap_err();
            assert!(
                told.what.contains(what) && told.hint.contains(hint),
                "{text}: {told:?}"
            );
        }
        for text in ["", "soon", "2h", "1.5 hours", "1-12", "todays"] {
            assert_eq!(read(text, NOW, Nearest::Next, &NoFiles), Ok(None), "{text}");
        }
    }
}
