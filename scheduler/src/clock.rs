//! The replica's time source, and warnings about clock skew between masters.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use berth_replica::{ClockReport, MAX_CLOCK_DIFFERENCE_MS};
use berth_types::MasterId;
use tracing::{error, info, warn};

/// Smallest wall clock jump that is reported to the replica. Smaller steps are normal time synchronisation.
const MIN_JUMP_MS: u64 = 500;

/// Monotonic milliseconds since the Unix epoch: the wall clock at start-up, plus the steady time since.
///
/// Setting the clock while the master runs must not make nodes look lost or jobs overdue, so jumps are reported to the
/// replica separately.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SteadyClock {
    started: Instant,
    started_ms: u64,
    /// How far the wall clock was ahead at the last reported jump.
    reported_offset_ms: i64,
}

impl SteadyClock {
    pub(crate) fn start() -> Self {
        Self::started_at(Instant::now(), SystemTime::now())
    }

    fn started_at(started: Instant, wall: SystemTime) -> Self {
        Self {
            started,
            started_ms: unix_ms(wall),
            reported_offset_ms: 0,
        }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.ms_at(Instant::now())
    }

    fn ms_at(&self, now: Instant) -> u64 {
        self.started_ms + millis(now.saturating_duration_since(self.started))
    }

    /// Returns the wall clock's time if it has jumped since the last report.
    pub(crate) fn poll_jump(&mut self) -> Option<u64> {
        self.poll_jump_at(Instant::now(), SystemTime::now())
    }

    fn poll_jump_at(&mut self, now: Instant, wall: SystemTime) -> Option<u64> {
        let wall_ms = unix_ms(wall);
        // A signed difference, since the wall clock may be behind.
        let ahead_ms = wall_ms.wrapping_sub(self.ms_at(now)).cast_signed();
        if ahead_ms.abs_diff(self.reported_offset_ms) < MIN_JUMP_MS {
            return None;
        }
        self.reported_offset_ms = ahead_ms;
        Some(wall_ms)
    }
}

pub(crate) fn unix_ms(wall: SystemTime) -> u64 {
    millis(wall.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Logs once when clocks differ, and once when they agree again.
#[derive(Debug, Default)]
pub(crate) struct ClockSkewLogger {
    last_warning: Option<String>,
}

impl ClockSkewLogger {
    pub(crate) fn observe(&mut self, local_id: MasterId, report: &ClockReport) {
        let warning = skew_warning(local_id, report);
        if warning == self.last_warning {
            return;
        }
        // `skew_ms` is set if this master's own clock is wrong, which keeps it from leading.
        match (&warning, report.skew_ms) {
            (Some(text), Some(_)) => error!("{text}"),
            (Some(text), None) => warn!("{text}"),
            (None, _) => info!("the masters' clocks agree again"),
        }
        self.last_warning = warning;
    }
}

/// Returns the warning for this master's log, if any. Offsets are rounded, so that the text is stable while nothing
/// changes.
fn skew_warning(local_id: MasterId, report: &ClockReport) -> Option<String> {
    if let Some(skew_ms) = report.skew_ms {
        return Some(format!(
            "this master's clock is {} those of the other masters, so it does not lead: set it (`timedatectl` shows whether \
             it is kept by NTP)",
            describe_offset(skew_ms)
        ));
    }
    let (id, ahead_ms) = report.ahead_ms.iter().find(|(id, ahead_ms)| {
        **id != local_id && ahead_ms.unsigned_abs() > 2 * MAX_CLOCK_DIFFERENCE_MS
    })?;
    Some(format!(
        "the clock of master {id} is {} the others': set it, or theirs (`berth masters` shows all)",
        describe_offset(*ahead_ms)
    ))
}

/// Formats an offset, for example `1440 min ahead of`.
fn describe_offset(ahead_ms: i64) -> String {
    let direction = if ahead_ms < 0 { "behind" } else { "ahead of" };
    let seconds = (ahead_ms.unsigned_abs() + 500) / 1_000;
    match seconds {
        0..120 => format!("{seconds} s {direction}"),
        _ => format!("{} min {direction}", (seconds + 30) / 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[test]
    fn wall_clock_jump_is_reported_once_and_leaves_steady_time_unchanged() {
        let began = Instant::now();
        let wall = UNIX_EPOCH + 500_000 * HOUR;
        let mut clock = SteadyClock::started_at(began, wall);
        let later = |ms| Duration::from_millis(ms);
        assert_eq!(
            clock.poll_jump_at(began + later(20), wall + later(21)),
            None
        );
        // The wall clock is set a day ahead, then an hour behind, then to the correct time.
        let steps = [
            (40, wall + 24 * HOUR),
            (60, wall - HOUR),
            (80, wall + later(80)),
        ];
        for (elapsed_ms, new_wall) in steps {
            let now = began + later(elapsed_ms);
            assert_eq!(clock.poll_jump_at(now, new_wall), Some(unix_ms(new_wall)));
            assert_eq!(
                clock.poll_jump_at(now + later(1), new_wall + later(1)),
                None
            );
            assert_eq!(clock.ms_at(now), unix_ms(wall) + elapsed_ms);
        }
        assert_eq!(
            clock.poll_jump_at(began, UNIX_EPOCH - HOUR),
            Some(0),
            "before 1970"
        );
    }

    #[test]
    fn skew_warning_gives_offset_and_fix() {
        let local_id = MasterId(1);
        let other = MasterId(2);
        // This master's clock is wrong.
        let mut report = ClockReport {
            skew_ms: Some(86_400_123),
            ahead_ms: [(local_id, 86_400_123), (other, 0)].into(),
        };
        let text = skew_warning(local_id, &report).unwrap();
        assert!(
            text.contains("this master's clock is 1440 min ahead of"),
            "{text}"
        );
        assert!(
            text.contains("does not lead") && text.contains("timedatectl"),
            "{text}"
        );
        // Another master's clock is wrong.
        report = ClockReport {
            skew_ms: None,
            ahead_ms: [(local_id, 0), (other, -30_000)].into(),
        };
        let text = skew_warning(local_id, &report).unwrap();
        assert!(
            text.contains("the clock of master 2 is 30 s behind"),
            "{text}"
        );
        // A small difference is tolerated.
        report.ahead_ms.insert(other, -900);
        assert_eq!(skew_warning(local_id, &report), None);
    }
}
