//! QOS, and which of them preempt which.

use std::rc::Rc;

use berth_types::Qos;
use berth_types::site::MAX_QOS_PRIORITY;
use berth_types::slurm_env::USUAL_QOS;

use super::Importer;
use super::cluster::{NEEDS_QOS, Preemption};
use super::ledger::{Outcome, Pair, is_any};
use super::limits::{PER_TEAM, Subject, close};
use super::parser::{Files, NUMBER};
use crate::Refusal;

/// Flags whose loss allows nothing more.
const LENIENT_FLAGS: &str = "NoDecay|NoReserve|PartitionMaxNodes|PartitionMinNodes|PartitionTimeLimit|UsageFactorSafe|EnforceUsageThreshold";

impl Importer<'_> {
    pub(super) fn add_all_qos(&mut self, files: &mut Files) -> Result<(), Refusal> {
        let (records, mut preemptions) = (files.take("QOS"), Vec::new());
        let has_budgets = self.rules.enforces_limits
            && files
                .records
                .iter()
                .flat_map(|(_, pairs)| &pairs.0)
                .any(|pair| pair.is("GrpTRESMins"));
        let first = records.first().map(|(head, _)| Rc::clone(head));
        for (head, mut pairs) in records {
            let name = head.import().to_lowercase();
            preemptions.extend(pairs.take("Preempt").map(|pair| (name.clone(), pair)));
            let qos = self.qos(Subject::new(format!("QOS {name}"), pairs), has_budgets)?;
            if self.config.qos.insert(name, qos).is_some() {
                return Err(head.error("an earlier line has this QOS, too"));
            }
        }
        self.add_preemptions(&preemptions);
        // Berth always has this one.
        first
            .iter()
            .for_each(|head| self.require_qos(USUAL_QOS, head));
        Ok(())
    }

    /// Adds a QOS that `pair` needs, if no file describes it.
    pub(super) fn require_qos(&mut self, name: &str, pair: &Pair) {
        if !self.config.qos.contains_key(name) {
            let qos = self.config.qos.entry(name.to_owned()).or_default();
            if self.rules.enforces_limits
                && self.ledger.closes(pair, &format!("QOS {name}"), NEEDS_QOS)
            {
                close(&mut qos.limits.total);
            }
        }
    }

    fn qos(&self, mut subject: Subject, has_budgets: bool) -> Result<Qos, Refusal> {
        let mut qos = Qos {
            limits: self.limits(&mut subject)?,
            per_team: self.amounts(&mut subject, PER_TEAM)?,
            preemptible: self
                .rules
                .preemptible(&mut subject.pairs, Preemption::ByQos)?,
            ..Qos::default()
        };
        if let Some(pair) = subject.pairs.take("Priority") {
            match pair.parse(NUMBER)? {
                1.. if !self.rules.counts_qos_priority => {
                    pair.mark(Outcome::NoEquivalent, "no PriorityWeightQOS is imported")
                }
                priority => {
                    qos.priority = i32::try_from(priority)
                        .unwrap_or(i32::MAX)
                        .min(MAX_QOS_PRIORITY);
                    pair.mark(
                        Outcome::Imported,
                        if qos.priority == MAX_QOS_PRIORITY {
                            "as the highest that Berth has"
                        } else {
                            ""
                        },
                    );
                }
            }
        }
        if let Some(pair) = subject.pairs.take("UsageFactor") {
            let why = "GPU time counts the same in every QOS";
            match pair.parse((|text| text.parse::<f64>().ok(), "a number"))? {
                1.0 => pair.mark(Outcome::NotNeeded, "this value has no effect"),
                1.0.. if has_budgets => self.lose(&pair, &mut subject, why),
                _ => pair.mark(Outcome::NoEquivalent, why),
            }
        }
        if let Some(pair) = subject.pairs.take("Flags") {
            let limits_jobs = qos.limits.time_limit_ms > 0 || !qos.limits.per_job.is_empty();
            for flag in pair
                .import()
                .split(',')
                .filter(|flag| !is_any(flag, "|DenyOnLimit|PartitionQOS"))
            {
                let why = format!("Berth has no {flag}");
                if is_any(flag, LENIENT_FLAGS) || is_any(flag, "OverPartQOS") && !limits_jobs {
                    pair.mark(Outcome::NoEquivalent, &why);
                } else {
                    subject.is_closed |= self.ledger.word_closes(&pair, flag, &subject.name, &why);
                }
            }
        }
        if self.ledger.rest_closes(subject.pairs, "qos", &subject.name) || subject.is_closed {
            close(&mut qos.limits.total);
        }
        Ok(qos)
    }

    /// Berth preempts only for a higher priority, so each QOS is raised above those that it preempts.
    fn add_preemptions(&mut self, preemptions: &[(String, Rc<Pair>)]) {
        let (all, mut edges) = (&mut self.config.qos, Vec::new());
        for (name, pair) in preemptions {
            pair.mark(
                Outcome::NotNeeded,
                "PreemptType and PreemptMode let it preempt none of these",
            );
            for victim in pair.words().into_iter().filter(|victim| victim != name) {
                if let Some(qos) = all
                    .get_mut(&victim)
                    .filter(|qos| qos.preemptible == Some(true))
                {
                    qos.preempted_by.push(name.clone());
                    pair.import();
                    edges.push((name, victim, pair));
                }
            }
        }
        for qos in all.values_mut().filter(|qos| qos.preempted_by.is_empty()) {
            qos.preemptible = qos.preemptible.and(Some(false));
        }
        for rounds_left in (0..=preemptions.len()).rev() {
            let mut is_settled = true;
            for (name, victim, pair) in &edges {
                let least = all[victim].priority + 1;
                if all[*name].priority >= least {
                    continue;
                }
                is_settled = false;
                if rounds_left > 0 {
                    all.entry((*name).clone()).or_default().priority = least.min(MAX_QOS_PRIORITY);
                    pair.mark(Outcome::Imported, "its priority is raised above theirs");
                } else if self.ledger.closes(
                    pair,
                    &format!("QOS {victim}"),
                    "only a higher priority preempts, and these QOS cannot be put in order",
                ) {
                    close(&mut all.entry(victim.clone()).or_default().limits.total);
                }
            }
            if is_settled {
                break;
            }
        }
    }
}
