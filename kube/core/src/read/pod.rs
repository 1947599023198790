//! Pods: what any of them takes, and what Berth's own ask for.

use std::collections::BTreeMap;

use berth_types::pods::PodStep;
use berth_types::{Epoch, JobId, Within};
use serde_json::Value;

use super::amounts::{Amounts, Load, containers, statuses};
use super::claim::own_name;
use super::rules::{HOSTNAME, REQUIRED, Rules, Shunned};
use super::workload::Member;
use super::{Name, find, items, text, texts, time_ms};
use crate::Settings;

pub(crate) const JOB: &str = "berth/job";
pub(crate) const ATTEMPT: &str = "berth/attempt";
pub(crate) const GPUS: &str = "berth/gpus";

#[derive(Default)]
pub(crate) struct Pod {
    pub(crate) uid: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) version: String,
    /// Empty until it is bound.
    pub(crate) node: String,
    /// For which attempt Berth has bound it.
    pub(crate) bound_for: Option<(JobId, Epoch)>,
    pub(crate) is_deleting: bool,
    pub(crate) grace_ends_ms: Option<u64>,
    pub(crate) runs: bool,
    /// What it waits for, while it is bound and none of its containers runs.
    pub(crate) stall: Option<String>,
    /// Once nothing of it can run any more.
    pub(crate) end: Option<End>,
    pub(crate) load: Load,
    /// Its status says that a claim stands for the GPUs that it asks for by number.
    pub(crate) is_mapped: bool,
    /// If it is Berth's to schedule.
    pub(crate) member: Option<Member>,
    /// Empty if it is not.
    pub(crate) wish: Wish,
    /// Reason and message of `PodScheduled`.
    pub(crate) told: (String, String),
    pub(crate) is_disrupted: bool,
}

#[derive(Clone)]
pub(crate) struct End {
    pub(crate) step: PodStep,
    pub(crate) at_ms: Option<u64>,
    pub(crate) reason: String,
    /// Its kubelet has not admitted it, for a fault of the node.
    pub(crate) is_rejection: bool,
}

/// A container that asks for GPUs by number.
pub(crate) struct GpuUser {
    pub(crate) container: String,
    pub(crate) resource: String,
    pub(crate) count: u64,
    /// False for one that ends before the others start.
    pub(crate) lasts: bool,
}

#[derive(Default)]
pub(crate) struct Wish {
    pub(crate) created_ms: u64,
    /// The UID of its controller.
    pub(crate) owner: String,
    pub(crate) image: String,
    pub(crate) priority: i32,
    pub(crate) never_preempts: bool,
    pub(crate) grace_ms: u64,
    pub(crate) expected_ms: u64,
    pub(crate) within: Option<Within>,
    pub(crate) is_gated: bool,
    pub(crate) refusal: Option<String>,
    pub(crate) rules: Rules,
    /// By name; true for that of an ephemeral volume.
    pub(crate) volume_claims: BTreeMap<String, bool>,
    /// Each by name, or by its template until it is made.
    pub(crate) claims: Vec<Result<String, String>>,
    pub(crate) gpu_users: Vec<GpuUser>,
}

impl End {
    pub(crate) const DELETED: Self = Self {
        step: PodStep::Left,
        at_ms: None,
        reason: String::new(),
        is_rejection: false,
    };

    fn read(pod: &Value) -> Option<Self> {
        let (meta, status) = (&pod["metadata"], &pod["status"]);
        let grace_ms = meta["deletionGracePeriodSeconds"]
            .as_u64()
            .unwrap_or(0)
            .saturating_mul(1_000);
        let deleted_ms = time_ms(&meta["deletionTimestamp"]).map(|ms| ms.saturating_sub(grace_ms));
        if status["phase"] != "Succeeded" && status["phase"] != "Failed" {
            // The API server binds no pod that is being deleted.
            return (deleted_ms.is_some() && pod["spec"]["nodeName"].is_null())
                .then_some(Self::DELETED);
        }
        let mut ends = statuses(pod).map(|own| &own["state"]["terminated"]);
        // Kubernetes tells whole seconds.
        let at_ms = ends
            .clone()
            .filter_map(|own| time_ms(&own["finishedAt"]))
            .max()
            .map(|ms| ms + 999);
        let failed = ends
            .find(|own| own["exitCode"].as_i64().is_some_and(|code| code != 0))
            .unwrap_or(&Value::Null);
        let step = if deleted_ms.is_some_and(|ms| at_ms.is_none_or(|at_ms| ms <= at_ms)) {
            PodStep::Left
        } else if status["phase"] == "Succeeded" {
            PodStep::Exited(0)
        } else {
            PodStep::Exited(failed["exitCode"].as_i64().map_or(-1, |code| code as i32))
        };
        let words = [
            &meta["name"],
            &status["reason"],
            &status["message"],
            &failed["reason"],
        ];
        let mut reason = format!(
            "pod {}",
            Vec::from_iter(words.into_iter().filter_map(Value::as_str)).join(": ")
        );
        berth_types::host::shorten(&mut reason, 400);
        Some(Self {
            step,
            at_ms,
            reason,
            is_rejection: is_node_fault(&text(&status["reason"])),
        })
    }
}

/// Other reasons for a rejection, such as a forbidden sysctl, would hold on every node.
fn is_node_fault(reason: &str) -> bool {
    reason.starts_with("OutOf")
        || [
            "UnexpectedAdmissionError",
            "TopologyAffinityError",
            "NodeAffinity",
            "NodePorts",
            "NodeShutdown",
        ]
        .contains(&reason)
}

fn stall(pod: &Value) -> Option<String> {
    let is_pending = pod["status"]["phase"] != "Running" && pod["spec"]["nodeName"].is_string();
    (is_pending && statuses(pod).all(|own| own["state"]["running"].is_null())).then(|| {
        let mut reasons =
            statuses(pod).filter_map(|own| own["state"]["waiting"]["reason"].as_str());
        reasons
            .find(|reason| *reason != "PodInitializing")
            .unwrap_or("Pending")
            .to_owned()
    })
}

/// What would be placed wrongly without a word.
fn unchecked(pod: &Value) -> Option<String> {
    let (spec, notes) = (&pod["spec"], &pod["metadata"]["annotations"]);
    // KAI-Scheduler's. Such a pod requests no GPU.
    if let Some(key) = ["gpu-fraction", "gpu-memory"]
        .into_iter()
        .find(|key| notes[key].is_string())
    {
        return Some(format!(
            "the annotation {key} is not supported: drop it, and ask for a whole GPU in resources.limits"
        ));
    }
    if !items(&spec["affinity"]["podAffinity"][REQUIRED]).is_empty() {
        return Some("a required affinity.podAffinity is not supported: drop it, or make it a preferred one. The annotation berth/within keeps a gang together".into());
    }
    if Shunned::all_of(pod).any(|own| own.is_none()) {
        return Some(format!(
            "a required affinity.podAntiAffinity is supported only by {HOSTNAME}, and without labels of namespaces: make it a preferred one"
        ));
    }
    if !spec["workloadRef"].is_null() {
        return Some("workloadRef is not supported: name a PodGroup".into());
    }
    let spread = find(
        &spec["topologySpreadConstraints"],
        "whenUnsatisfiable",
        "DoNotSchedule",
    );
    (!spread.is_null()).then(|| "topologySpreadConstraints with DoNotSchedule are not supported: drop them, or say ScheduleAnyway".into())
}

impl Wish {
    fn read(pod: &Value, settings: &Settings) -> Self {
        let (meta, spec) = (&pod["metadata"], &pod["spec"]);
        let volume = |own: &Value| match own["ephemeral"].is_null() {
            true => own["persistentVolumeClaim"]["claimName"]
                .as_str()
                .map(|name| (name.into(), false)),
            false => Some((
                format!("{}-{}", text(&meta["name"]), text(&own["name"])),
                true,
            )),
        };
        let mut claims = Vec::from_iter(items(&spec["resourceClaims"]).iter().filter_map(|own| {
            let made = find(
                &pod["status"]["resourceClaimStatuses"],
                "name",
                text(&own["name"]),
            );
            match own["resourceClaimName"]
                .as_str()
                .or(made["resourceClaimName"].as_str())
            {
                Some(name) => Some(Ok(name.to_owned())),
                None => made
                    .is_null()
                    .then(|| Err(text(&own["resourceClaimTemplateName"]))),
            }
        }));
        claims.sort();
        claims.dedup();
        let gpu_users = containers(spec).flat_map(|(own, lasts)| {
            let all = Amounts::read(&own["resources"]["requests"]).0.into_iter();
            let gpus = all.filter(|(name, _)| settings.gpu_resources.contains(name));
            gpus.map(move |(resource, count)| GpuUser {
                container: text(&own["name"]),
                resource,
                count,
                lasts,
            })
        });
        Self {
            created_ms: time_ms(&meta["creationTimestamp"]).unwrap_or(0),
            owner: text(&find(&meta["ownerReferences"], "controller", true)["uid"]),
            image: text(&spec["containers"][0]["image"]),
            priority: spec["priority"].as_i64().unwrap_or(0) as i32,
            never_preempts: spec["preemptionPolicy"] == "Never",
            grace_ms: spec["terminationGracePeriodSeconds"]
                .as_u64()
                .unwrap_or(0)
                .saturating_mul(1_000),
            is_gated: !items(&spec["schedulingGates"]).is_empty(),
            refusal: unchecked(pod),
            rules: Rules::read(spec),
            volume_claims: items(&spec["volumes"]).iter().filter_map(volume).collect(),
            claims,
            gpu_users: gpu_users.collect(),
            ..Self::default()
        }
    }

    /// Takes Berth's own annotations. Returns `berth/gang`.
    fn annotate(&mut self, annotations: &Value) -> Option<bool> {
        let mut is_gang = None;
        for (key, value) in texts(annotations)
            .iter()
            .filter(|(key, _)| key.starts_with("berth/"))
        {
            let word = value.trim().to_lowercase();
            let (is_sound, hint) = match key.as_str() {
                JOB | ATTEMPT | GPUS => continue,
                "berth/gang" => {
                    is_gang = word.parse().ok();
                    (is_gang.is_some(), "give \"true\" or \"false\"")
                }
                "berth/expected" => {
                    let time = humantime::parse_duration(&word).ok();
                    self.expected_ms = time
                        .and_then(|own| own.as_millis().try_into().ok())
                        .unwrap_or(0);
                    (
                        self.expected_ms > 0,
                        "give a time with its unit, such as \"2h\"",
                    )
                }
                "berth/within" => {
                    self.within = Within::ALL
                        .into_iter()
                        .find(|own| own.0 == word)
                        .map(|own| own.1);
                    (
                        self.within.is_some(),
                        "give node, nvlink, rack, pod or spine",
                    )
                }
                _ => (
                    false,
                    "Berth knows berth/gang, berth/expected and berth/within",
                ),
            };
            if !is_sound {
                self.refusal = Some(format!("the annotation {key} is `{value:.60}`: {hint}"));
            }
        }
        is_gang
    }
}

impl Pod {
    pub(crate) fn read(pod: &Value, settings: &Settings) -> Self {
        let (meta, status) = (&pod["metadata"], &pod["status"]);
        let scheduled = find(&status["conditions"], "type", "PodScheduled");
        let (node, notes) = (text(&pod["spec"]["nodeName"]), &meta["annotations"]);
        let attempt = text(&notes[JOB])
            .parse()
            .ok()
            .map(JobId)
            .zip(text(&notes[ATTEMPT]).parse().ok().map(Epoch));
        let mut own = Self {
            uid: text(&meta["uid"]),
            namespace: text(&meta["namespace"]),
            name: text(&meta["name"]),
            version: text(&meta["resourceVersion"]),
            bound_for: attempt.filter(|_| !node.is_empty()),
            node,
            is_deleting: !meta["deletionTimestamp"].is_null(),
            runs: status["phase"] == "Running",
            grace_ends_ms: time_ms(&meta["deletionTimestamp"]),
            stall: stall(pod),
            end: End::read(pod),
            load: Load::of_pod(pod),
            is_mapped: !status["extendedResourceClaimStatus"].is_null(),
            told: (text(&scheduled["reason"]), text(&scheduled["message"])),
            is_disrupted: find(&status["conditions"], "type", "DisruptionTarget")["status"]
                == "True",
            ..Self::default()
        };
        if settings.schedules(&pod["spec"]) {
            own.wish = Wish::read(pod, settings);
            own.member = Some(
                Member::read(pod, own.wish.annotate(notes)).unwrap_or_else(|why| {
                    own.wish.refusal.get_or_insert(why);
                    Member::alone(pod)
                }),
            );
        }
        own
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.end.is_none() && !self.is_deleting
    }

    pub(crate) fn role(&self) -> &str {
        self.member.as_ref().map_or("", |member| &member.role)
    }

    /// True if it is Berth's, and asks for a node.
    pub(crate) fn waits(&self) -> bool {
        self.member.is_some() && self.node.is_empty() && self.end.is_none() && !self.wish.is_gated
    }

    /// The claims of devices that it names, or may be given.
    pub(crate) fn claim_names(&self) -> impl Iterator<Item = Name> {
        let made = (!self.wish.gpu_users.is_empty()).then(|| own_name(&self.uid));
        let names = self.wish.claims.iter().flatten().cloned().chain(made);
        names.map(|name| (self.namespace.clone(), name))
    }
}
