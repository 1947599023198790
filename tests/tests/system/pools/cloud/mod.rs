//! A cluster with certificates that rents its nodes from moto. Each instance runs its real user data, and then a local
//! agent.

mod faults;
mod training;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use berth_testkit::moto::{BootOutcome, LAUNCH_TEMPLATE, MotoEc2, MotoInstance};
use berth_tests::process::DaemonProcess;
use berth_tests::{ClusterOptions, MasterSettings, TestCluster, configure, wait};
use serde_json::Value;

use crate::harness::{STEP_FUNCTIONS, run_ok};

const EXAMPLE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/spot");
/// The tag and the launch key of instances that are not this cluster's.
const OTHER_CLUSTER: &str = "another-cluster";
const MAX_BOOTS: usize = 6;
/// A probe is given back before this, and so never boots.
const BOOT_TIME: Duration = Duration::from_secs(2);
/// The hardware of a g5.xlarge, and listeners on loopback.
const IMAGE_KEYS: &str = "cpus = 4\ngpus = [{ model = 'a10g', memory = '22888MiB', count = 1 }]\n\
    copies = { listen = '127.0.0.1:0', reserve = '1MiB' }";

#[derive(Clone, Copy)]
enum MachineState {
    Booting { since: Instant },
    Running { agent: usize },
    Off,
}

struct CloudCluster {
    ec2: MotoEc2,
    /// Its agents are unused disks: each boot takes the next.
    cluster: TestCluster,
    machines: BTreeMap<String, MachineState>,
    boots: usize,
    /// While set, instances exist but do not boot.
    holds_boots: bool,
}

impl CloudCluster {
    /// Starts the masters, and applies the example's site file.
    async fn start(masters: u64, settings: MasterSettings) -> Self {
        let options = ClusterOptions {
            masters,
            agents: MAX_BOOTS,
            settings,
            ..ClusterOptions::default()
        };
        let mut cluster = TestCluster::prepare(options).await.unwrap();
        let ec2 = MotoEc2::start(cluster.dir());
        run_ok(&cluster, &["init", "tls"]).await;
        let tls_dir = cluster.dir().join("tls");
        let keys = format!(
            "tls_dir = {tls_dir:?}\n[providers.aws]\n{}",
            ec2.provider_keys()
        );
        for id in 1..=masters {
            configure(&cluster.masters[&id].config, &keys).unwrap();
            cluster.start_master(id).unwrap();
        }
        for agent in &cluster.agents {
            configure(&agent.config, IMAGE_KEYS).unwrap();
        }

        let subnets = ec2.subnets();
        let site = std::fs::read_to_string(format!("{EXAMPLE_DIR}/site.toml"))
            .unwrap()
            .replace("berth-gpu", LAUNCH_TEMPLATE)
            .replace(r#"["subnet-a", "subnet-b"]"#, &format!("{subnets:?}"));
        std::fs::write(cluster.dir().join("site.toml"), site).unwrap();
        let mut cloud = Self {
            ec2,
            cluster,
            machines: BTreeMap::new(),
            boots: 0,
            holds_boots: false,
        };
        cloud.run(
            "eventually berth config apply site.toml; eventually says us-east-1b berth pools burst",
        );
        cloud
    }

    /// Every instance that the cluster has ever launched.
    fn launched(&self) -> Vec<MotoInstance> {
        let mut instances = self.ec2.instances();
        instances.retain(|instance| instance.launch_key != OTHER_CLUSTER);
        instances
    }

    fn running(&self) -> Vec<MotoInstance> {
        let mut instances = self.launched();
        instances.retain(|instance| instance.is_running);
        instances
    }

    /// Boots new instances, and cuts the power of those that have ended.
    fn update_machines(&mut self) {
        let mut names = BTreeSet::new();
        for instance in self.launched() {
            let is_double = instance.is_running && !names.insert(instance.node.clone());
            assert!(!is_double, "two instances are {}", instance.node);
            let next = match self.machines.get(&instance.id).copied() {
                None => MachineState::Booting {
                    since: Instant::now(),
                },
                Some(MachineState::Booting { since })
                    if instance.is_running && !self.holds_boots && since.elapsed() > BOOT_TIME =>
                {
                    self.boot(&instance)
                }
                Some(MachineState::Running { agent }) if !instance.is_running => {
                    self.cluster.kill_node(agent);
                    // Other nodes share this file system, and must not find anything of the lost disk.
                    let disk = &self.cluster.agents[agent].data_dir;
                    if disk.exists() {
                        std::fs::rename(disk, disk.with_extension("lost")).unwrap();
                    }
                    MachineState::Off
                }
                Some(state) => state,
            };
            self.machines.insert(instance.id, next);
        }
    }

    fn boot(&mut self, instance: &MotoInstance) -> MachineState {
        let agent = self.boots;
        self.boots += 1;
        let config = &self.cluster.agents[agent].config;
        match self
            .ec2
            .boot(instance, &self.cluster.binaries().agent, config)
        {
            BootOutcome::PowersOff => MachineState::Off,
            BootOutcome::StartsAgent => {
                self.cluster.start_agent(agent).unwrap();
                MachineState::Running { agent }
            }
        }
    }

    /// Keeps the cloud going until `condition` holds.
    fn until(&mut self, label: &str, mut condition: impl FnMut(&Self) -> bool) {
        let result = wait::until_blocking(label, || {
            let holds = condition(self);
            self.update_machines();
            holds.then_some(())
        });
        self.cluster.keep_on_error(result).unwrap();
    }

    /// Runs bash steps as the admin while the cloud keeps going, and returns their standard output.
    fn run(&mut self, script: &str) -> String {
        let dir = self.cluster.dir().to_owned();
        let mut bash = self
            .cluster
            .bash(&format!("exec > steps.out\n{STEP_FUNCTIONS}\n{script}"));
        bash.env("BERTH_TLS_DIR", dir.join("tls/admin"));
        let mut steps = DaemonProcess::start(bash.as_std_mut(), &dir.join("steps.log")).unwrap();
        self.until(script, |_| steps.exit_status().is_some());
        assert!(steps.exit_status().unwrap().success(), "{}", steps.output());
        std::fs::read_to_string(dir.join("steps.out")).unwrap()
    }

    fn json(&mut self, command: &str) -> Value {
        serde_json::from_str(&self.run(&format!("berth {command} -o json"))).unwrap()
    }

    fn pool(&mut self) -> Value {
        self.json("pools burst")["pools"][0].take()
    }

    /// Waits until neither the cloud nor the log has an instance.
    fn wait_until_empty(&mut self) {
        self.until("no instance runs", |cloud| cloud.running().is_empty());
        self.run(r#"eventually says '"instances": []' berth pools burst -o json"#);
        assert_eq!(self.pool()["cost"]["per_hour"], 0.0);
        assert!(self.running().is_empty());
    }
}
