//! One look at the driver, through the probe: a driver that hangs holds up only that.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use berth_agent_core::telemetry::{GpuIdentity, GpuReading};
use berth_api::diagnosis::{Diagnosis, GpusSeen, Verdict};
use berth_types::GpuCondition;
use berth_types::units::counted;

use crate::gpu::inventory::FABRIC_DOWN;
use crate::gpu::protocol::{Driver, Line};
use crate::launch::devices;
use crate::task::directories::entries;

/// Without persistence mode, the first call takes seconds for each GPU.
const PATIENCE: Duration = Duration::from_secs(20);

/// What the probe has said.
#[derive(Debug, Default)]
pub(super) struct Survey {
    driver: Option<Driver>,
    failure: Option<String>,
    /// The first of each GPU.
    readings: Vec<GpuReading>,
    identities: Vec<GpuIdentity>,
}

/// Listens to a probe until it has read each GPU once.
pub(super) fn survey() -> io::Result<Survey> {
    let mut probe = Command::new(std::env::current_exe()?);
    let probe = probe
        .arg("nvml-probe")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut probe = probe.stderr(Stdio::null()).spawn()?;
    let (tell, lines) = mpsc::channel();
    if let Some(output) = probe.stdout.take() {
        let mut said = BufReader::new(output).lines().map_while(Result::ok);
        std::thread::spawn(move || said.try_for_each(|line| tell.send(line)));
    }
    let (mut survey, deadline) = (Survey::default(), Instant::now() + PATIENCE);
    while !survey.is_whole()
        && let Ok(line) = lines.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        survey.hear(Line::decode(&line).ok());
    }
    // Not waited for: a process that hangs in the driver does not end.
    let _ = probe.kill();
    Ok(survey)
}

/// A finding if the node offers fewer GPUs than its PCI bus has.
pub(super) fn missing(offered: usize, on_bus: usize) -> Option<Diagnosis> {
    let finding = format!("the node offers {offered} of the {on_bus} GPUs on its bus");
    let cure = "`berth doctor --local` there looks at the driver; the agent needs gpus = \"auto\"";
    (offered < on_bus).then(|| Diagnosis::new("driver", Verdict::Fault, finding, cure))
}

impl Survey {
    fn hear(&mut self, line: Option<Line>) {
        match line {
            Some(Line::Driver(driver)) => self.driver = Some(driver),
            Some(Line::Gpu(identity)) => self.identities.push(identity),
            Some(Line::Failed { why }) => self.failure = Some(why),
            Some(Line::Reading { reading, .. })
                if self.readings.iter().all(|r| r.index != reading.index) =>
            {
                self.readings.push(*reading);
            }
            _ => {}
        }
    }

    /// What the driver says of each GPU, without anything that names the machine, its users or their programs.
    pub(super) fn report(mut self) -> serde_json::Value {
        self.readings.sort_by_key(|reading| reading.index);
        let gpus = self.readings.into_iter().map(|mut reading| {
            let identity = self
                .identities
                .iter()
                .find(|own| own.index == reading.index);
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

    fn listed(&self) -> usize {
        self.driver.as_ref().map_or(0, |driver| driver.gpus.into())
    }

    fn is_whole(&self) -> bool {
        self.failure.is_some() || self.driver.is_some() && self.readings.len() >= self.listed()
    }

    fn silent(&self) -> usize {
        let answering = self
            .readings
            .iter()
            .filter(|r| r.condition == GpuCondition::Answering);
        self.listed().saturating_sub(answering.count())
    }

    pub(super) fn seen(self, on_bus: usize) -> GpusSeen {
        let opens = |minor: &u32| File::open(format!("/dev/nvidia{minor}")).is_ok();
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        GpusSeen {
            on_bus: count(on_bus),
            listed: count(self.listed()),
            silent: count(self.silent()),
            open: count(devices::minors().into_iter().filter(opens).count()),
            failure: self.failure.or_else(|| {
                self.driver
                    .is_none()
                    .then(|| "it does not answer".to_owned())
            }),
        }
    }

    /// GPUs of different nodes share memory over NVLink only through an IMEX channel.
    fn of_imex(&self, channels: &Path) -> Option<Diagnosis> {
        let domain = (self.readings.iter()).find_map(|reading| reading.nvlink_domain.as_ref())?;
        Some(match entries(channels).next() {
            Some(_) => Diagnosis::ok("imex", format!("NVLink domain {domain}, with a channel")),
            None => Diagnosis::new(
                "imex",
                Verdict::Warning,
                format!(
                    "no IMEX channel, so jobs cannot use NVLink between the nodes of domain {domain}"
                ),
                "create /dev/nvidia-caps-imex-channels/channel0 as NVIDIA's IMEX guide describes, and start nvidia-imex",
            ),
        })
    }

    /// For a machine with so many of NVIDIA's GPUs on its PCI bus.
    pub(super) fn diagnose(&self, on_bus: usize) -> Vec<Diagnosis> {
        let mut all = vec![self.of_driver(on_bus)];
        let fabric = self
            .readings
            .iter()
            .filter_map(|reading| reading.fabric_up)
            .min();
        all.extend(fabric.map(|is_up| match is_up {
            true => Diagnosis::ok("fabric", "set up"),
            false => Diagnosis::new(
                "fabric",
                Verdict::Fault,
                FABRIC_DOWN,
                "install the Fabric Manager in the driver's version, and `systemctl enable --now nvidia-fabricmanager`",
            ),
        }));
        all.extend(self.of_imex(Path::new("/dev/nvidia-caps-imex-channels")));
        let is_divided = |reading: &&GpuReading| {
            reading
                .mig
                .as_ref()
                .is_some_and(|mig| mig.enabled && mig.devices.is_empty())
        };
        all.extend(self.readings.iter().filter(is_divided).map(|reading| {
            let finding = format!(
                "GPU {} is in MIG mode without instances, so it takes no tasks",
                reading.index
            );
            Diagnosis::new(
                "driver",
                Verdict::Warning,
                finding,
                format!("`nvidia-smi -i {} -mig 0`", reading.index),
            )
        }));
        all
    }

    fn of_driver(&self, on_bus: usize) -> Diagnosis {
        let fault = |finding: String, cure| Diagnosis::new("driver", Verdict::Fault, finding, cure);
        let (listed, reset) = (
            self.listed(),
            "look for Xid in `dmesg`; reset the GPU, or restart the machine",
        );
        match (&self.failure, &self.driver) {
            (Some(why), _) if on_bus == 0 && !why.to_lowercase().contains("mismatch") => {
                Diagnosis::ok("driver", "this machine has no GPU of NVIDIA")
            }
            (Some(why), _) => fault(
                format!("the driver cannot be used: {why}"),
                "install NVIDIA's driver, or restart the machine after an update of it; `nvidia-smi` must work",
            ),
            (None, None) => fault("the driver does not answer".to_owned(), reset),
            _ if listed < on_bus => fault(
                format!("the driver lists {listed} of the {on_bus} GPUs on the bus"),
                reset,
            ),
            _ if self.silent() > 0 => fault(
                format!("{} of {listed} GPUs do not answer", self.silent()),
                reset,
            ),
            (None, Some(driver)) => {
                let version = driver.version.as_deref().unwrap_or("of unknown version");
                Diagnosis::ok(
                    "driver",
                    format!("{version}, with {}", counted(listed, "GPU")),
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_agent_core::telemetry::GpuMig;

    use super::*;

    fn survey(listed: u16, change: impl Fn(&mut GpuReading)) -> Survey {
        let mut survey = Survey::default();
        let driver = Driver {
            gpus: listed,
            ..Driver::default()
        };
        survey.hear(Some(Line::Driver(driver)));
        for index in 0..listed {
            let mut reading = Box::new(GpuReading {
                index,
                condition: GpuCondition::Answering,
                ..GpuReading::default()
            });
            change(&mut reading);
            survey.hear(Some(Line::Reading { look: 0, reading }));
        }
        assert!(survey.is_whole());
        survey
    }

    #[test]
    fn a_multi_node_fabric_needs_an_imex_channel() {
        let channels = tempfile::tempdir().unwrap();
        let joined = survey(1, |r| r.nvlink_domain = Some("1.2".into()));
        let verdict = |survey: &Survey| Some(survey.of_imex(channels.path())?.verdict);
        assert_eq!(verdict(&survey(1, |_| {})), None);
        assert_eq!(verdict(&joined), Some(Verdict::Warning));
        std::fs::write(channels.path().join("channel0"), "").unwrap();
        assert_eq!(verdict(&joined), Some(Verdict::Ok));
    }

    #[test]
    fn each_fault_of_the_driver_is_named() {
        let failed = |why: &str| Survey {
            failure: Some(why.to_owned()),
            ..Survey::default()
        };
        let mig = GpuMig {
            enabled: true,
            ..GpuMig::default()
        };
        for (survey, on_bus, named) in [
            (survey(2, |_| {}), 2, None),
            (survey(2, |r| r.fabric_up = Some(true)), 2, None),
            (failed("no such library"), 0, None),
            (failed("no such library"), 8, Some("cannot be used")),
            (failed("version mismatch"), 0, Some("mismatch")),
            (Survey::default(), 8, Some("does not answer")),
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
            let mut found = survey.diagnose(on_bus);
            found.retain(|one| one.verdict != Verdict::Ok);
            assert_eq!(found.len(), usize::from(named.is_some()), "{found:?}");
            for (one, named) in found.iter().zip(named) {
                assert!(
                    one.finding.contains(named) && !one.cure.is_empty(),
                    "{one:?}"
                );
            }
        }
    }
}
