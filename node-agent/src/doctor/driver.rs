//! GPU driver checks. They run in a probe process, so a hung driver blocks only the probe.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use berth_agent_core::telemetry::{GpuIdentity, GpuReading};
use berth_api::diagnosis::{Diagnosis, DiagnosisStatus, GpuProbeCounts};
use berth_types::GpuCondition;
use berth_types::units::pluralise;

use crate::gpu::inventory::FABRIC_DOWN;
use crate::gpu::protocol::{DriverInfo, ProbeMessage};
use crate::launch::devices;
use crate::task::directories::entries;

/// Without persistence mode, the first call takes seconds for each GPU.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(20);

/// The collected output of one probe run.
#[derive(Debug, Default)]
pub(super) struct DriverSurvey {
    driver: Option<DriverInfo>,
    failure: Option<String>,
    /// The first reading of each GPU.
    readings: Vec<GpuReading>,
    identities: Vec<GpuIdentity>,
}

/// Runs a probe until it has read each GPU once, fails or times out.
pub(super) fn survey() -> io::Result<DriverSurvey> {
    let mut probe = Command::new(std::env::current_exe()?);
    let probe = probe
        .arg("nvml-probe")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut probe = probe.stderr(Stdio::null()).spawn()?;
    let (sender, lines) = mpsc::channel();
    if let Some(output) = probe.stdout.take() {
        let mut output_lines = BufReader::new(output).lines().map_while(Result::ok);
        std::thread::spawn(move || output_lines.try_for_each(|line| sender.send(line)));
    }
    let mut survey = DriverSurvey::default();
    let deadline = Instant::now() + SURVEY_TIMEOUT;
    while !survey.is_complete()
        && let Ok(line) = lines.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        survey.record(ProbeMessage::decode(&line).ok());
    }
    // Do not wait: a process that hangs in the driver does not exit.
    let _ = probe.kill();
    Ok(survey)
}

/// Reports a fault if the node offers fewer GPUs than its PCI bus has.
pub(super) fn diagnose_missing_gpus(offered: usize, on_bus: usize) -> Option<Diagnosis> {
    let finding = format!("the node offers {offered} of the {on_bus} GPUs on its bus");
    let fix = "`berth doctor --local` there looks at the driver; the agent needs gpus = \"auto\"";
    (offered < on_bus).then(|| Diagnosis::new("driver", DiagnosisStatus::Failed, finding, fix))
}

impl DriverSurvey {
    fn record(&mut self, line: Option<ProbeMessage>) {
        match line {
            Some(ProbeMessage::Driver(driver)) => self.driver = Some(driver),
            Some(ProbeMessage::Gpu(identity)) => self.identities.push(identity),
            Some(ProbeMessage::Failed { reason }) => self.failure = Some(reason),
            Some(ProbeMessage::Reading { reading, .. })
                if self.readings.iter().all(|r| r.index != reading.index) =>
            {
                self.readings.push(*reading);
            }
            _ => {}
        }
    }

    /// The driver's data for each GPU, stripped of anything that identifies the machine, its users or their programs.
    pub(super) fn into_report(mut self) -> serde_json::Value {
        self.readings.sort_by_key(|reading| reading.index);
        let gpus = self.readings.into_iter().map(|mut reading| {
            let identity = self
                .identities
                .iter()
                .find(|gpu| gpu.index == reading.index);
            let identity = identity.cloned().map(|identity| GpuIdentity {
                uuid: String::new(),
                instances: Vec::new(),
                ..identity
            });
            reading.at_ms = 0;
            reading.nvlink_domain.iter_mut().for_each(String::clear);
            let instances = reading.mig.iter_mut().flat_map(|mig| &mut mig.devices);
            for instance in instances {
                instance.uuid.clear();
                instance.processes.iter_mut().for_each(Vec::clear);
            }
            reading.processes.iter_mut().for_each(Vec::clear);
            serde_json::json!({ "identity": identity, "reading": reading })
        });
        serde_json::json!({
            "berth_hardware_report": 1,
            "agent_version": env!("CARGO_PKG_VERSION"),
            "driver": self.driver,
            "failure": self.failure,
            "gpus": Vec::from_iter(gpus),
        })
    }

    fn listed_gpus(&self) -> usize {
        self.driver.as_ref().map_or(0, |driver| driver.gpus.into())
    }

    fn is_complete(&self) -> bool {
        self.failure.is_some() || self.driver.is_some() && self.readings.len() >= self.listed_gpus()
    }

    fn unresponsive_gpus(&self) -> usize {
        let answering = self
            .readings
            .iter()
            .filter(|r| r.condition == GpuCondition::Answering);
        self.listed_gpus().saturating_sub(answering.count())
    }

    pub(super) fn into_gpu_counts(self, on_bus: usize) -> GpuProbeCounts {
        let can_open = |minor: &u32| File::open(format!("/dev/nvidia{minor}")).is_ok();
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        GpuProbeCounts {
            on_bus: count(on_bus),
            listed: count(self.listed_gpus()),
            without_handle: count(self.unresponsive_gpus()),
            open: count(
                devices::nvidia_minors()
                    .into_iter()
                    .filter(can_open)
                    .count(),
            ),
            failure: self.failure.or_else(|| {
                self.driver
                    .is_none()
                    .then(|| "it does not answer".to_owned())
            }),
        }
    }

    /// GPUs of different nodes share memory over NVLink only through an IMEX channel.
    fn diagnose_imex(&self, channels: &Path) -> Option<Diagnosis> {
        let domain = self
            .readings
            .iter()
            .find_map(|reading| reading.nvlink_domain.as_ref())?;
        Some(match entries(channels).next() {
            Some(_) => Diagnosis::ok("imex", format!("NVLink domain {domain}, with a channel")),
            None => Diagnosis::new(
                "imex",
                DiagnosisStatus::Warning,
                format!(
                    "no IMEX channel, so jobs cannot use NVLink between the nodes of domain {domain}"
                ),
                "create /dev/nvidia-caps-imex-channels/channel0 as NVIDIA's IMEX guide describes, and start nvidia-imex",
            ),
        })
    }

    /// Runs all driver checks. `on_bus` is the number of NVIDIA GPUs on the PCI bus.
    pub(super) fn diagnose(&self, on_bus: usize) -> Vec<Diagnosis> {
        let mut diagnoses = vec![self.diagnose_driver(on_bus)];
        let fabric = self
            .readings
            .iter()
            .filter_map(|reading| reading.fabric_up)
            .min();
        diagnoses.extend(fabric.map(|is_up| if is_up { Diagnosis::ok("fabric", "set up") } else { Diagnosis::new(
                "fabric",
                DiagnosisStatus::Failed,
                FABRIC_DOWN,
                "install the Fabric Manager in the driver's version, and `systemctl enable --now nvidia-fabricmanager`",
            ) }));
        diagnoses.extend(self.diagnose_imex(Path::new("/dev/nvidia-caps-imex-channels")));
        let is_mig_without_instances = |reading: &&GpuReading| {
            reading
                .mig
                .as_ref()
                .is_some_and(|mig| mig.enabled && mig.devices.is_empty())
        };
        diagnoses.extend(
            self.readings
                .iter()
                .filter(is_mig_without_instances)
                .map(|reading| {
                    let finding = format!(
                        "GPU {} is in MIG mode without instances, so it takes no tasks",
                        reading.index
                    );
                    Diagnosis::new(
                        "driver",
                        DiagnosisStatus::Warning,
                        finding,
                        format!("`nvidia-smi -i {} -mig 0`", reading.index),
                    )
                }),
        );
        diagnoses
    }

    fn diagnose_driver(&self, on_bus: usize) -> Diagnosis {
        let fault =
            |finding: String, fix| Diagnosis::new("driver", DiagnosisStatus::Failed, finding, fix);
        let listed = self.listed_gpus();
        let reset = "look for Xid in `dmesg`; reset the GPU, or restart the machine";
        match (&self.failure, &self.driver) {
            (Some(reason), _) if on_bus == 0 && !reason.to_lowercase().contains("mismatch") => {
                Diagnosis::ok("driver", "this machine has no GPU of NVIDIA")
            }
            (Some(reason), _) => fault(
                format!("the driver cannot be used: {reason}"),
                "install NVIDIA's driver, or restart the machine after an update of it; `nvidia-smi` must work",
            ),
            (None, None) => fault("the driver does not answer".to_owned(), reset),
            _ if listed < on_bus => fault(
                format!("the driver lists {listed} of the {on_bus} GPUs on the bus"),
                reset,
            ),
            _ if self.unresponsive_gpus() > 0 => fault(
                format!(
                    "{} of {listed} GPUs do not answer",
                    self.unresponsive_gpus()
                ),
                reset,
            ),
            (None, Some(driver)) => {
                let version = driver.version.as_deref().unwrap_or("of unknown version");
                Diagnosis::ok(
                    "driver",
                    format!("{version}, with {}", pluralise(listed, "GPU")),
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_agent_core::telemetry::GpuMig;

    use super::*;

    fn survey(listed: u16, change: impl Fn(&mut GpuReading)) -> DriverSurvey {
        let mut survey = DriverSurvey::default();
        let driver = DriverInfo {
            gpus: listed,
            ..DriverInfo::default()
        };
        survey.record(Some(ProbeMessage::Driver(driver)));
        for index in 0..listed {
            let mut reading = Box::new(GpuReading {
                index,
                condition: GpuCondition::Answering,
                ..GpuReading::default()
            });
            change(&mut reading);
            survey.record(Some(ProbeMessage::Reading { poll: 0, reading }));
        }
        assert!(survey.is_complete());
        survey
    }

    #[test]
    fn multi_node_fabric_needs_imex_channel() {
        let channels = tempfile::tempdir().unwrap();
        let joined = survey(1, |r| r.nvlink_domain = Some("1.2".into()));
        let verdict = |survey: &DriverSurvey| Some(survey.diagnose_imex(channels.path())?.verdict);
        assert_eq!(verdict(&survey(1, |_| {})), None);
        assert_eq!(verdict(&joined), Some(DiagnosisStatus::Warning));
        std::fs::write(channels.path().join("channel0"), "").unwrap();
        assert_eq!(verdict(&joined), Some(DiagnosisStatus::Ok));
    }

    #[test]
    fn driver_problems_are_diagnosed() {
        let failed = |reason: &str| DriverSurvey {
            failure: Some(reason.to_owned()),
            ..DriverSurvey::default()
        };
        let mig = GpuMig {
            enabled: true,
            ..GpuMig::default()
        };
        for (survey, on_bus, expected) in [
            (survey(2, |_| {}), 2, None),
            (survey(2, |r| r.fabric_up = Some(true)), 2, None),
            (failed("no such library"), 0, None),
            (failed("no such library"), 8, Some("cannot be used")),
            (failed("version mismatch"), 0, Some("mismatch")),
            (DriverSurvey::default(), 8, Some("does not answer")),
            (survey(7, |_| {}), 8, Some("7 of the 8")),
            (
                survey(1, |r| r.condition = GpuCondition::Lost),
                1,
                Some("1 of 1 GPUs do not answer"),
            ),
            (
                survey(2, |r| r.fabric_up = Some(r.index == 0)),
                2,
                Some("fabric"),
            ),
            (survey(1, |r| r.mig = Some(mig.clone())), 1, Some("MIG")),
        ] {
            let mut problems = survey.diagnose(on_bus);
            problems.retain(|problem| problem.verdict != DiagnosisStatus::Ok);
            assert_eq!(
                problems.len(),
                usize::from(expected.is_some()),
                "{problems:?}"
            );
            for (problem, expected) in problems.iter().zip(expected) {
                assert!(
                    problem.finding.contains(expected) && !problem.fix.is_empty(),
                    "{problem:?}"
                );
            }
        }
    }
}
