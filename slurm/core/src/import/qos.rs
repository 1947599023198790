//! Imports QOS and the preemption order among them.

use std::rc::Rc;

use berth_types::Qos;
use berth_types::site::MAX_QOS_PRIORITY;
use berth_types::slurm_env::DEFAULT_QOS;

use super::SiteImporter;
use super::cluster::{NEEDS_QOS, PreemptType};
use super::ledger::{ConfigPair, ImportOutcome, matches_any};
use super::limits::{AccountingEntity, PER_TEAM, deny_all_jobs};
use super::parser::{NUMBER, ParsedFiles};
use crate::SlurmError;

/// Flags that can be dropped without loosening a restriction.
const LENIENT_FLAGS: &str = "NoDecay|NoReserve|PartitionMaxNodes|PartitionMinNodes|PartitionTimeLimit|UsageFactorSafe|EnforceUsageThreshold";

impl SiteImporter<'_> {
    pub(super) fn add_all_qos(&mut self, files: &mut ParsedFiles) -> Result<(), SlurmError> {
        let records = files.take("QOS");
        let mut preemptions = Vec::new();
        let has_budgets = self.rules.enforces_limits
            && files
                .records
                .iter()
                .flat_map(|(_, pairs)| &pairs.0)
                .any(|pair| pair.has_key("GrpTRESMins"));
        let first = records.first().map(|(head, _)| Rc::clone(head));
        for (head, mut pairs) in records {
            let name = head.import_value().to_lowercase();
            preemptions.extend(pairs.take("Preempt").map(|pair| (name.clone(), pair)));
            let qos = self.import_qos(
                AccountingEntity::new(format!("QOS {name}"), pairs),
                has_budgets,
            )?;
            if self.config.qos.insert(name, qos).is_some() {
                return Err(head.error("an earlier line has this QOS, too"));
            }
        }
        self.add_preemptions(&preemptions);
        // The default QOS always exists in Berth.
        first
            .iter()
            .for_each(|head| self.require_qos(DEFAULT_QOS, head));
        Ok(())
    }

    /// Adds a QOS that `pair` needs, if no file describes it.
    pub(super) fn require_qos(&mut self, name: &str, pair: &ConfigPair) {
        if !self.config.qos.contains_key(name) {
            let qos = self.config.qos.entry(name.to_owned()).or_default();
            if self.rules.enforces_limits
                && self
                    .ledger
                    .must_close(pair, &format!("QOS {name}"), NEEDS_QOS)
            {
                deny_all_jobs(&mut qos.limits.total);
            }
        }
    }

    fn import_qos(
        &self,
        mut entity: AccountingEntity,
        has_budgets: bool,
    ) -> Result<Qos, SlurmError> {
        let mut qos = Qos {
            limits: self.take_limits(&mut entity)?,
            per_team: self.take_amounts(&mut entity, PER_TEAM)?,
            preemptible: self
                .rules
                .take_preempt_mode(&mut entity.pairs, PreemptType::ByQos)?,
            ..Qos::default()
        };
        if let Some(pair) = entity.pairs.take("Priority") {
            match pair.parse(NUMBER)? {
                1.. if !self.rules.uses_qos_priority => pair.mark(
                    ImportOutcome::NoEquivalent,
                    "no PriorityWeightQOS is imported",
                ),
                priority => {
                    qos.priority = i32::try_from(priority)
                        .unwrap_or(i32::MAX)
                        .min(MAX_QOS_PRIORITY);
                    pair.mark(
                        ImportOutcome::Imported,
                        if qos.priority == MAX_QOS_PRIORITY {
                            "as the highest that Berth has"
                        } else {
                            ""
                        },
                    );
                }
            }
        }
        if let Some(pair) = entity.pairs.take("UsageFactor") {
            let reason = "GPU time counts the same in every QOS";
            match pair.parse((|text| text.parse::<f64>().ok(), "a number"))? {
                1.0 => pair.mark(ImportOutcome::NotNeeded, "this value has no effect"),
                1.0.. if has_budgets => self.record_unenforceable(&pair, &mut entity, reason),
                _ => pair.mark(ImportOutcome::NoEquivalent, reason),
            }
        }
        if let Some(pair) = entity.pairs.take("Flags") {
            let limits_jobs = qos.limits.time_limit_ms > 0 || !qos.limits.per_job.is_empty();
            for flag in pair
                .import_value()
                .split(',')
                .filter(|flag| !matches_any(flag, "|DenyOnLimit|PartitionQOS"))
            {
                let reason = format!("Berth has no {flag}");
                if matches_any(flag, LENIENT_FLAGS)
                    || matches_any(flag, "OverPartQOS") && !limits_jobs
                {
                    pair.mark(ImportOutcome::NoEquivalent, &reason);
                } else {
                    entity.is_closed |=
                        self.ledger
                            .must_close_for_word(&pair, flag, &entity.name, &reason);
                }
            }
        }
        if self
            .ledger
            .must_close_for_rest(entity.pairs, "qos", &entity.name)
            || entity.is_closed
        {
            deny_all_jobs(&mut qos.limits.total);
        }
        Ok(qos)
    }

    /// Berth preempts only for a higher priority, so each QOS is raised above those that it preempts.
    fn add_preemptions(&mut self, preemptions: &[(String, Rc<ConfigPair>)]) {
        let all_qos = &mut self.config.qos;
        let mut edges = Vec::new();
        for (name, pair) in preemptions {
            pair.mark(
                ImportOutcome::NotNeeded,
                "PreemptType and PreemptMode let it preempt none of these",
            );
            for victim in pair
                .list_items()
                .into_iter()
                .filter(|victim| victim != name)
            {
                if let Some(qos) = all_qos
                    .get_mut(&victim)
                    .filter(|qos| qos.preemptible == Some(true))
                {
                    qos.preempted_by.push(name.clone());
                    pair.import_value();
                    edges.push((name, victim, pair));
                }
            }
        }
        for qos in all_qos
            .values_mut()
            .filter(|qos| qos.preempted_by.is_empty())
        {
            qos.preemptible = qos.preemptible.and(Some(false));
        }
        for rounds_left in (0..=preemptions.len()).rev() {
            let mut is_settled = true;
            for (name, victim, pair) in &edges {
                let min_priority = all_qos[victim].priority + 1;
                if all_qos[*name].priority >= min_priority {
                    continue;
                }
                is_settled = false;
                if rounds_left > 0 {
                    all_qos.entry((*name).clone()).or_default().priority =
                        min_priority.min(MAX_QOS_PRIORITY);
                    pair.mark(
                        ImportOutcome::Imported,
                        "its priority is raised above theirs",
                    );
                } else if self.ledger.must_close(
                    pair,
                    &format!("QOS {victim}"),
                    "only a higher priority preempts, and these QOS cannot be put in order",
                ) {
                    deny_all_jobs(&mut all_qos.entry(victim.clone()).or_default().limits.total);
                }
            }
            if is_settled {
                break;
            }
        }
    }
}
