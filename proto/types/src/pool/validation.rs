//! Validates the pools of the site file. Errors name its keys.

use super::spec::names_or_blank;
use super::{POOL_LABEL, PoolSpec, ProviderKind};
use crate::ValidationError;
use crate::job::{map_bytes, validate_name};
use crate::node::{MAX_GPUS, MAX_MEM_BYTES, MAX_MILLICPU};
use crate::validation::ErrorList;

pub const MAX_POOLS: usize = 256;
pub const MAX_POOL_NODES: u32 = 10_000;
/// Maximum number of a pool's instance types, subnets or zones.
pub const MAX_POOL_ITEMS: usize = 32;
/// Leaves room for a node's number in a host name.
const MAX_POOL_NAME_BYTES: usize = 48;
const MAX_TEMPLATE_BYTES: usize = 256;
const MAX_LABEL_BYTES: usize = 4_096;
const MAX_BOOT_MS: u64 = 86_400_000;
/// A million per hour, so that the sum over all nodes fits into 64 bits.
pub const MAX_PRICE_MICROS: u64 = 1_000_000_000_000;

fn within_pool(name: &str, errors: Vec<ValidationError>) -> Vec<ValidationError> {
    let table = format!("pools.{name:.64}");
    errors
        .into_iter()
        .map(|error| error.nested_in(&table))
        .collect()
}

fn has_duplicates<T: PartialEq>(items: &[T]) -> bool {
    (1..items.len()).any(|index| items[..index].contains(&items[index]))
}

impl PoolSpec {
    /// Returns all errors that do not depend on the masters' providers.
    pub fn validate(&self, name: &str) -> Vec<ValidationError> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        if name.len() > MAX_POOL_NAME_BYTES
            || !name.starts_with(|c: char| c.is_ascii_alphanumeric())
            || !name.chars().all(is_plain)
        {
            let escaped = name.escape_debug().to_string();
            let problem = format!("`{escaped:.64}` cannot begin the names of nodes");
            let hint = format!(
                "up to {MAX_POOL_NAME_BYTES} letters and digits, with `-` or `_` between them"
            );
            return vec![ValidationError::new("pools", problem, hint)];
        }
        let mut errors = Vec::new();
        validate_name("provider", &self.provider, &mut errors);
        self.validate_offerings(&mut errors);
        self.validate_sizes(&mut errors);
        self.validate_nodes(&mut errors);
        // The work of this check is bounded only once the lists are.
        if errors.is_empty() {
            self.validate_prices(&mut errors);
        }
        within_pool(name, errors)
    }

    /// Returns the keys that this kind of provider needs or cannot use. Only masters know the kind.
    pub fn validate_for_provider(&self, name: &str, kind: ProviderKind) -> Vec<ValidationError> {
        let mut errors = Vec::new();
        match kind {
            ProviderKind::Ec2 => {
                for (key, is_missing) in [
                    ("launch_template", self.launch_template.is_empty()),
                    ("instance_types", self.instance_types.is_empty()),
                    ("subnets", self.subnets.is_empty()),
                ] {
                    if is_missing {
                        errors.reject(key, "missing", "set it, since EC2 needs it to launch");
                    }
                }
            }
            ProviderKind::Script => {
                let has_gpus = self.shape.gpus.is_some_and(|gpus| gpus > 0);
                for (key, is_missing) in [
                    ("cpus", self.shape.millicpu.is_none()),
                    ("memory", self.shape.mem_bytes.is_none()),
                    ("gpu", has_gpus && self.shape.gpu_model.is_none()),
                ] {
                    if is_missing {
                        errors.reject(
                            key,
                            "missing",
                            "set it, since a script does not describe its nodes",
                        );
                    }
                }
                if !self.subnets.is_empty() {
                    errors.reject("subnets", "only EC2 has them", "list `zones` instead");
                }
            }
        }
        within_pool(name, errors)
    }

    fn validate_offerings(&self, errors: &mut Vec<ValidationError>) {
        for (key, names) in [
            ("instance_types", &self.instance_types),
            ("subnets", &self.subnets),
            ("zones", &self.zones),
        ] {
            if names.len() > MAX_POOL_ITEMS {
                let hint = format!("at most {MAX_POOL_ITEMS}");
                errors.reject(key, format!("{} entries", names.len()), hint);
                continue;
            }
            for name in names {
                validate_name(key, name, errors);
            }
            if has_duplicates(names) {
                errors.reject(key, "an entry is listed twice", "list each once");
            }
        }
        if !self.subnets.is_empty() && !self.zones.is_empty() {
            let hint = "give `subnets` for EC2, or `zones` for a script";
            errors.reject("zones", "given beside `subnets`", hint);
        }
        if self.capacity_types.is_empty() || has_duplicates(&self.capacity_types) {
            let hint = "list \"on-demand\", \"spot\" or both";
            errors.reject("capacity_types", "empty, or has an entry twice", hint);
        }
    }

    fn validate_sizes(&self, errors: &mut Vec<ValidationError>) {
        if self.max_nodes > MAX_POOL_NODES {
            let hint = format!("at most {MAX_POOL_NODES}");
            errors.reject("max_nodes", self.max_nodes.to_string(), hint);
        }
        if self.min_nodes > self.max_nodes {
            let hint = "lower it, or raise `max_nodes`";
            errors.reject("min_nodes", "more than max_nodes", hint);
        }
        if !(1..=MAX_BOOT_MS).contains(&self.boot_ms) {
            errors.reject("boot_time", "zero, or more than a day", "such as \"3m\"");
        }
    }

    fn validate_nodes(&self, errors: &mut Vec<ValidationError>) {
        let template = &self.launch_template;
        if template.len() > MAX_TEMPLATE_BYTES || template.contains(char::is_control) {
            let hint = "a name or an id, optionally with `:VERSION`";
            errors.reject("launch_template", "names no template", hint);
        }
        if map_bytes(&self.labels) > MAX_LABEL_BYTES {
            errors.reject(
                "labels",
                "too long",
                format!("at most {MAX_LABEL_BYTES} bytes"),
            );
        }
        if self.labels.contains_key(POOL_LABEL) {
            errors.reject(
                "labels",
                "`pool` is always the pool's name",
                "drop that label",
            );
        }
        let shape = &self.shape;
        if let Some(model) = &shape.gpu_model {
            validate_name("gpu", model, errors);
        }
        for (key, is_too_large) in [
            ("gpus", shape.gpus.unwrap_or(0) as usize > MAX_GPUS),
            ("cpus", shape.millicpu.unwrap_or(0) > MAX_MILLICPU),
            ("memory", shape.mem_bytes.unwrap_or(0) > MAX_MEM_BYTES),
        ] {
            if is_too_large {
                errors.reject(
                    key,
                    "more than a node can have",
                    "give the amount of one node",
                );
            }
        }
    }

    fn keys_that_need_prices(&self) -> impl Iterator<Item = &'static str> {
        let limit = self.spending_limit.map(|_| "spending_limit");
        let budget = self.unsaved_results_budget_micros;
        limit
            .into_iter()
            .chain(budget.map(|_| "unsaved_results_budget"))
    }

    fn validate_prices(&self, errors: &mut Vec<ValidationError>) {
        let mut priced = self.prices.keys();
        if let Some(name) = priced.find(|name| !self.instance_types.contains(name)) {
            let problem = format!("`{name:.64}` is not in `instance_types`");
            errors.reject("prices", problem, "correct the name, or drop its prices");
        }
        let key = if self.prices.is_empty() {
            "price_per_hour"
        } else {
            "prices"
        };
        for instance_type in names_or_blank(&self.instance_types) {
            for &capacity_type in &self.capacity_types {
                let offering = format!("{capacity_type} {instance_type}");
                let offering = offering.trim_end();
                match self.price_of(instance_type, capacity_type) {
                    Some(micros) if micros > MAX_PRICE_MICROS => {
                        let problem = format!("{offering} costs more than a million");
                        errors.reject(key, problem, "give the price of one node for an hour");
                    }
                    Some(_) => {}
                    None => {
                        for key in self.keys_that_need_prices() {
                            let problem = format!("the price of {offering} is unknown");
                            errors.reject(key, problem, "set `prices` or `price_per_hour`");
                        }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::{InstancePrices, SpendingLimit};

    fn ec2_pool() -> PoolSpec {
        PoolSpec {
            provider: "aws".into(),
            launch_template: "berth-gpu".into(),
            instance_types: vec!["p4d.24xlarge".into()],
            subnets: vec!["subnet-a".into()],
            max_nodes: 4,
            ..PoolSpec::default()
        }
    }

    fn fields(errors: Vec<ValidationError>) -> Vec<String> {
        errors.into_iter().map(|error| error.field).collect()
    }

    #[test]
    fn each_error_names_its_key() {
        type Change = fn(&mut PoolSpec);
        let rows: [(Change, &str); 11] = [
            (|p| p.provider.clear(), "provider"),
            (|p| p.subnets.push("subnet-a".into()), "subnets"),
            (|p| p.zones.push("a".into()), "zones"),
            (|p| p.capacity_types.clear(), "capacity_types"),
            (|p| p.min_nodes = 5, "min_nodes"),
            (|p| p.boot_ms = 0, "boot_time"),
            (|p| p.shape.gpus = Some(u32::MAX), "gpus"),
            (|p| p.price_micros = Some(u64::MAX), "price_per_hour"),
            (
                |p| p.prices = [("p5".into(), InstancePrices::default())].into(),
                "prices",
            ),
            (
                |p| p.spending_limit = Some(SpendingLimit::default()),
                "spending_limit",
            ),
            (
                |p| p.unsaved_results_budget_micros = Some(1),
                "unsaved_results_budget",
            ),
        ];
        assert!(ec2_pool().validate("p").is_empty());
        assert_eq!(fields(ec2_pool().validate("a b")), ["pools"]);
        for (change, key) in rows {
            let mut pool = ec2_pool();
            change(&mut pool);
            assert_eq!(fields(pool.validate("p")), [format!("pools.p.{key}")]);
        }
    }

    #[test]
    fn script_needs_a_shape_and_has_no_subnets() {
        let errors = |kind| fields(ec2_pool().validate_for_provider("p", kind));
        assert!(errors(ProviderKind::Ec2).is_empty());
        assert_eq!(
            errors(ProviderKind::Script),
            ["pools.p.cpus", "pools.p.memory", "pools.p.subnets"]
        );
    }
}
