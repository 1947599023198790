//! The keys of queues, teams and QOS.

use berth_types::{Fault, MemberOverride, NO_LIMIT, Qos, QueueConfig, Team};
use serde_json::Value;

use super::field::Field;

/// A table of the site file.
pub trait Entry: Clone + Default {
    /// Its keys, in the order in which they are written.
    fn fields(&mut self) -> Vec<(&'static str, Field<'_>)>;

    /// The keys that do not have their defaults.
    fn settings(&self) -> Vec<(&'static str, Value)> {
        let (mut entry, mut default) = (self.clone(), Self::default());
        let pairs = entry.fields().into_iter().zip(default.fields());
        let changed = pairs.filter(|(field, default)| field != default);
        changed
            .map(|((key, field), _)| (key, field.value()))
            .collect()
    }

    /// Sets keys from the values of the flags with their names.
    ///
    /// # Errors
    /// The first invalid flag.
    fn set(&mut self, flags: &[(&str, &str)]) -> Result<(), Fault> {
        for (key, field) in self.fields() {
            if let Some((_, text)) = flags.iter().find(|(name, _)| *name == key) {
                let flag = format!("--{}", key.replace('_', "-"));
                field
                    .read(&Value::from(*text))
                    .map_err(|(what, hint)| Fault::new(flag, what, hint))?;
            }
        }
        Ok(())
    }
}

impl Entry for QueueConfig {
    fn fields(&mut self) -> Vec<(&'static str, Field<'_>)> {
        let Self { rules, terms } = self;
        vec![
            ("default", Field::Flag(&mut terms.is_default)),
            ("state", Field::State(&mut terms.state)),
            ("nodes", Field::Nodes(&mut terms.nodes)),
            ("node_labels", Field::Labels(&mut terms.node_labels)),
            ("users", Field::Allowed(&mut terms.users)),
            ("groups", Field::Allowed(&mut terms.groups)),
            ("accounts", Field::Allowed(&mut terms.accounts)),
            ("denied_accounts", Field::Names(&mut terms.denied_accounts)),
            ("qos", Field::Allowed(&mut terms.qos)),
            ("denied_qos", Field::Names(&mut terms.denied_qos)),
            ("quota", Field::Gpus(&mut rules.quota_milligpu)),
            ("weight", Field::Count(&mut rules.weight)),
            (
                "limit",
                Field::GpuLimit(&mut rules.limit_milligpu, NO_LIMIT),
            ),
            (
                "user_limit",
                Field::GpuLimit(&mut terms.user_limit_milligpu, 0),
            ),
            ("user_jobs", Field::Count(&mut terms.user_limit_jobs)),
            ("job_limit", Field::Amounts(&mut terms.job_limit)),
            ("limits_qos", Field::Name(&mut terms.limits_qos)),
            ("time_limit", Field::Time(&mut terms.time_limit_ms)),
            ("default_time", Field::Time(&mut terms.default_time_ms)),
            ("idle_limit", Field::Time(&mut terms.idle_limit_ms)),
            ("cpus_per_gpu", Field::Count(&mut terms.cpus_per_gpu)),
            ("mem_per_cpu", Field::Memory(&mut terms.mem_per_cpu_bytes)),
            ("mem_per_gpu", Field::Memory(&mut terms.mem_per_gpu_bytes)),
            ("share_gpus", Field::Sharing(&mut terms.share_gpus)),
            ("tier", Field::Integer(&mut terms.tier)),
            ("max_priority", Field::MaybeInteger(&mut terms.max_priority)),
            ("admins_raise", Field::Flag(&mut terms.admins_raise)),
            ("fair_share", Field::Flag(&mut terms.fair_share)),
            ("preemptible", Field::MaybeFlag(&mut terms.preemptible)),
            ("min_run_time", Field::Time(&mut terms.min_run_ms)),
            ("max_delay", Field::Delay(&mut terms.max_delay_ms)),
            (
                "strict_backfill",
                Field::MaybeFlag(&mut terms.strict_backfill),
            ),
            (
                "strict_fair_share",
                Field::MaybeFlag(&mut terms.strict_fair_share),
            ),
        ]
    }
}

impl Entry for Team {
    fn fields(&mut self) -> Vec<(&'static str, Field<'_>)> {
        vec![
            ("parent", Field::Name(&mut self.parent)),
            ("members", Field::Names(&mut self.members)),
            ("groups", Field::Names(&mut self.groups)),
            (
                "weight",
                Field::Weights(&mut self.weight, &mut self.model_weights),
            ),
            ("quota", Field::Amounts(&mut self.quota)),
            ("limit", Field::Amounts(&mut self.limits.total)),
            ("user_limit", Field::Amounts(&mut self.limits.per_user)),
            ("job_limit", Field::Amounts(&mut self.limits.per_job)),
            ("time_limit", Field::Time(&mut self.limits.time_limit_ms)),
            ("budget", Field::Budget(&mut self.budget)),
            ("qos", Field::Allowed(&mut self.qos)),
            ("default_qos", Field::Name(&mut self.default_qos)),
        ]
    }
}

impl Entry for MemberOverride {
    fn fields(&mut self) -> Vec<(&'static str, Field<'_>)> {
        vec![
            ("user_limit", Field::Amounts(&mut self.limits.per_user)),
            ("job_limit", Field::Amounts(&mut self.limits.per_job)),
            ("time_limit", Field::Time(&mut self.limits.time_limit_ms)),
            ("qos", Field::Allowed(&mut self.qos)),
            ("default_qos", Field::Name(&mut self.default_qos)),
            ("queues", Field::Allowed(&mut self.queues)),
        ]
    }
}

impl Entry for Qos {
    fn fields(&mut self) -> Vec<(&'static str, Field<'_>)> {
        vec![
            ("priority", Field::Integer(&mut self.priority)),
            ("limit", Field::Amounts(&mut self.limits.total)),
            ("team_limit", Field::Amounts(&mut self.per_team)),
            ("user_limit", Field::Amounts(&mut self.limits.per_user)),
            ("job_limit", Field::Amounts(&mut self.limits.per_job)),
            ("time_limit", Field::Time(&mut self.limits.time_limit_ms)),
            ("users", Field::Allowed(&mut self.users)),
            ("preemptible", Field::MaybeFlag(&mut self.preemptible)),
            ("preempted_by", Field::Allowed(&mut self.preempted_by)),
        ]
    }
}
