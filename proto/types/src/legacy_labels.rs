//! Settings of a job that Berth 0.1.0 had no fields for: there they were labels, each with a whole number.
//!
//! Programs of that time send them so and look for them there. So labels become fields on their way in, and are told beside them
//! on their way out. New settings are just fields.

use crate::units::exact_duration;
use crate::{Fault, JobSpec, LostNodeRule};

/// Labels that begin so are the scheduler's own.
const PREFIX: &str = "berth.";
/// Where programs that know no [`JobSpec::dashboard`] put it, and look for it.
pub const DASHBOARD_LABEL: &str = "dashboard";

struct Setting {
    label: &'static str,
    /// Its key in the job file.
    key: &'static str,
    /// Smallest and largest value.
    range: (u64, u64),
    get: fn(&JobSpec) -> Option<u64>,
    set: fn(&mut JobSpec, u64),
}

const SETTINGS: &[Setting] = &[
    Setting {
        label: "berth.checkpoint-copies",
        key: "checkpoint.copies",
        range: (0, 3),
        get: |spec| spec.checkpoint.copies.map(u64::from),
        set: |spec, value| spec.checkpoint.copies = u32::try_from(value).ok(),
    },
    Setting {
        label: "berth.checkpoint-every-ms",
        key: "checkpoint.every",
        range: (1_000, 30 * 24 * 3_600_000),
        get: |spec| spec.checkpoint.every_ms,
        set: |spec, value| spec.checkpoint.every_ms = Some(value),
    },
    Setting {
        label: "berth.checkpoint-grace-ms",
        key: "checkpoint.grace",
        range: (0, 3_600_000),
        get: |spec| spec.checkpoint.grace_ms,
        set: |spec, value| spec.checkpoint.grace_ms = Some(value),
    },
    Setting {
        label: "berth.cure-slow",
        key: "restart.cure_slow",
        range: (0, 1),
        get: |spec| spec.restart.cure_slow.map(u64::from),
        set: |spec, value| spec.restart.cure_slow = Some(value != 0),
    },
    Setting {
        label: "berth.hang-timeout-ms",
        key: "restart.hang_timeout",
        range: (1_000, 7 * 24 * 3_600_000),
        get: |spec| spec.restart.hang_timeout_ms,
        set: |spec, value| spec.restart.hang_timeout_ms = Some(value),
    },
    Setting {
        label: "berth.speculation",
        key: "speculation",
        range: (0, 1),
        get: |spec| spec.speculation.map(u64::from),
        set: |spec, value| spec.speculation = Some(value != 0),
    },
];

impl JobSpec {
    /// Takes settings out of the labels. What has a field already keeps that; what makes no sense stays a label, and is a
    /// [fault](JobSpec::faults).
    pub fn take_settings(&mut self) {
        if self.dashboard.is_some() {
            self.labels.remove(DASHBOARD_LABEL);
        }
        if !self.labels.keys().any(|label| label.starts_with(PREFIX)) {
            return;
        }
        for setting in SETTINGS {
            let value = self.labels.get(setting.label);
            let value = value.and_then(|text| text.parse::<u64>().ok());
            let (least, most) = setting.range;
            let Some(value) = value.filter(|value| (least..=most).contains(value)) else {
                continue;
            };
            self.labels.remove(setting.label);
            if (setting.get)(self).is_none() {
                (setting.set)(self, value);
            }
        }
    }

    /// The labels, with those of the settings that 0.1.0 looks for there.
    pub fn told_labels(&self) -> impl Iterator<Item = (String, String)> + '_ {
        let own = self.labels.iter();
        let own = own.map(|(label, text)| (label.clone(), text.clone()));
        let dashboard = (self.dashboard).map(|port| (DASHBOARD_LABEL.to_owned(), port.to_string()));
        own.chain(dashboard)
            .chain(SETTINGS.iter().filter_map(|setting| {
                let value = (setting.get)(self)?;
                Some((setting.label.to_owned(), value.to_string()))
            }))
    }

    /// The number of its dashboard's port, also if it was given as a label.
    pub fn dashboard_port(&self) -> Option<u16> {
        let label = || self.labels.get(DASHBOARD_LABEL)?.parse().ok();
        self.dashboard.or_else(label)
    }

    /// The same job for 0.1.0; `None` if there is no difference.
    pub fn without_settings(&self) -> Option<Self> {
        if SETTINGS.iter().all(|setting| (setting.get)(self).is_none()) {
            return None;
        }
        let mut spec = self.clone();
        spec.labels = self.told_labels().collect();
        spec.speculation = None;
        let checkpoint = &mut spec.checkpoint;
        (checkpoint.every_ms, checkpoint.grace_ms, checkpoint.copies) = (None, None, None);
        (spec.restart.hang_timeout_ms, spec.restart.cure_slow) = (None, None);
        Some(spec)
    }

    pub(crate) fn setting_faults(&self, faults: &mut Vec<Fault>) {
        let reserved = self.labels.iter().filter(|(l, _)| l.starts_with(PREFIX));
        for (label, text) in reserved {
            match SETTINGS.iter().find(|setting| setting.label == label) {
                Some(setting) => faults.push(setting.fault(&text.escape_debug().to_string())),
                None => {
                    let what = format!("`{}` is no setting", label.escape_debug());
                    let hint = format!("labels of your own must not begin with `{PREFIX}`");
                    faults.push(Fault::new("labels", what, hint));
                }
            }
        }
        for setting in SETTINGS {
            let (least, most) = setting.range;
            let value = (setting.get)(self);
            if let Some(value) = value.filter(|value| !(least..=most).contains(value)) {
                faults.push(setting.fault(&value.to_string()));
            }
        }
        if self.speculation == Some(true) {
            self.speculation_faults(faults);
        }
    }

    fn speculation_faults(&self, faults: &mut Vec<Fault>) {
        if self.groups.iter().all(|group| group.gang) {
            let what = "the ranks of a gang work together, so one cannot run twice";
            let hint = "add `gang = false` if the tasks are independent, or drop `speculation`";
            faults.push(Fault::new("speculation", what, hint));
        }
        if self.restart.on_lost_node != LostNodeRule::Restart {
            let what = "`restart.on_lost_node` guarantees that no task ever runs twice";
            let hint = "drop `restart.on_lost_node` or `speculation`";
            faults.push(Fault::new("speculation", what, hint));
        }
    }
}

impl Setting {
    fn fault(&self, value: &str) -> Fault {
        let (least, most) = self.range;
        let ms = value.parse::<u64>().ok();
        match ms.filter(|_| self.label.ends_with("-ms")) {
            Some(ms) => {
                let what = format!("{} is not possible", exact_duration(ms));
                let [least, most] = [least, most].map(exact_duration);
                Fault::new(self.key, what, format!("from {least} to {most}"))
            }
            None => {
                let hint = format!("a whole number from {least} to {most}");
                Fault::new(self.key, format!("`{value}` is not possible"), hint)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(spec: &JobSpec) -> Vec<String> {
        let mut faults = Vec::new();
        spec.setting_faults(&mut faults);
        faults.into_iter().map(|fault| fault.field).collect()
    }

    #[test]
    fn labels_of_0_1_0_are_settings() {
        let mut spec = JobSpec::default();
        let all = [
            ("berth.checkpoint-every-ms", "60000"),
            ("berth.checkpoint-copies", "2"),
            ("berth.cure-slow", "0"),
            ("team", "vision"),
        ];
        spec.labels = all.map(|(l, v)| (l.to_owned(), v.to_owned())).into();
        let sent = spec.clone();
        spec.take_settings();
        assert_eq!(spec.checkpoint.every_ms, Some(60_000));
        assert_eq!(spec.checkpoint.copies, Some(2));
        assert_eq!(spec.restart.cure_slow, Some(false));
        assert_eq!(spec.labels.len(), 1);
        assert!(fields(&spec).is_empty());
        assert_eq!(spec.without_settings(), Some(sent.clone()));
        assert_eq!(spec.told_labels().collect::<Vec<_>>().len(), 4);
        // A program of today says both.
        spec.labels = sent.labels;
        spec.checkpoint.copies = Some(1);
        spec.take_settings();
        assert_eq!(spec.checkpoint.copies, Some(1));
    }

    #[test]
    fn what_makes_no_sense_is_a_fault() {
        let mut spec = JobSpec::default();
        let labels = [("berth.checkpoint-every-ms", "1"), ("berth.colour", "blue")];
        spec.labels = labels.map(|(l, v)| (l.to_owned(), v.to_owned())).into();
        spec.take_settings();
        assert_eq!(fields(&spec), ["checkpoint.every", "labels"]);
        spec.labels = Default::default();
        spec.restart.hang_timeout_ms = Some(1);
        assert_eq!(fields(&spec), ["restart.hang_timeout"]);
    }
}
