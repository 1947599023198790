//! The types of keys. Each takes its TOML form, and a string as its flag has it.

use std::collections::BTreeMap;

use berth_types::queue::MAX_QUEUE_NODES;
use berth_types::{Amounts, Budget, Period, QueueState, Resource, Sharing, hostlist};
use serde_json::{Value, json};

use super::units::{self, HOUR_MS, MILLI, Wrong, invalid, scaled, scaled_value, unknown};

const FLAGS: [(&str, bool); 2] = [("true", true), ("false", false)];

/// A setting, by its type.
#[derive(PartialEq)]
pub enum Field<'a> {
    Name(&'a mut String),
    Names(&'a mut Vec<String>),
    /// An access list, which restricts nothing while it is empty.
    Allowed(&'a mut Vec<String>),
    Nodes(&'a mut Vec<String>),
    Labels(&'a mut BTreeMap<String, String>),
    Flag(&'a mut bool),
    MaybeFlag(&'a mut Option<bool>),
    Count(&'a mut u32),
    Integer(&'a mut i32),
    MaybeInteger(&'a mut Option<i32>),
    Gpus(&'a mut u64),
    /// With the value that stands for no limit.
    GpuLimit(&'a mut u64, u64),
    Memory(&'a mut u64),
    Time(&'a mut u64),
    Delay(&'a mut Option<u64>),
    State(&'a mut QueueState),
    Sharing(&'a mut Sharing),
    Amounts(&'a mut Amounts),
    Weights(&'a mut u32, &'a mut Amounts),
    Budget(&'a mut Option<Budget>),
}

impl Field<'_> {
    /// Amounts, weights and budgets keep the parts that `value` does not name.
    pub(super) fn read(self, value: &Value) -> Result<(), Wrong> {
        let is_unset = value.as_str().is_some_and(is_none);
        let text = || scalar(value).map(str::trim);
        match self {
            Self::Name(name) => *name = scalar(value)?.to_owned(),
            Self::Names(list) => *list = names(value)?,
            Self::Allowed(list) | Self::Nodes(list) if value == "*" => list.clear(),
            Self::Nodes(list) if let Some(text) = value.as_str() => {
                let nodes = hostlist::unfold(text, MAX_QUEUE_NODES);
                *list = filled(nodes.map_err(|why| {
                    invalid(
                        text,
                        format!("{why}; list nodes as in n[1-4],m, or use node_labels"),
                    )
                })?)?;
            }
            Self::Allowed(list) | Self::Nodes(list) => *list = filled(names(value)?)?,
            Self::Labels(labels) if value == "*" => labels.clear(),
            Self::Labels(labels) => {
                let pairs = pairs(value, None)?.into_iter();
                *labels = pairs
                    .map(|(name, text)| (name.into(), text.into()))
                    .collect();
            }
            Self::Flag(flag) => *flag = choice(text()?, &FLAGS)?,
            Self::MaybeFlag(flag) if is_unset => *flag = None,
            Self::MaybeFlag(flag) => *flag = Some(choice(text()?, &FLAGS)?),
            Self::Count(number) => *number = count(text()?)?,
            Self::Integer(number) => *number = integer(text()?)?,
            Self::MaybeInteger(number) if is_unset => *number = None,
            Self::MaybeInteger(number) => *number = Some(integer(text()?)?),
            Self::Gpus(amount) | Self::Memory(amount) | Self::Time(amount) if is_unset => {
                *amount = 0
            }
            Self::GpuLimit(amount, none) if is_unset => *amount = none,
            Self::GpuLimit(_, none) if scaled(text()?, MILLI)? == none => {
                return Err(invalid(
                    text()?,
                    "write \"none\" for no limit; `limit = 0` allows no GPUs",
                ));
            }
            Self::Gpus(amount) | Self::GpuLimit(amount, _) => *amount = scaled(text()?, MILLI)?,
            Self::Memory(bytes) => *bytes = units::memory(text()?)?,
            Self::Time(ms) => *ms = units::time(text()?)?,
            Self::Delay(ms) => *ms = Some(units::time(text()?)?),
            Self::State(state) => *state = choice(text()?, &QueueState::ALL)?,
            Self::Sharing(sharing) => *sharing = choice(text()?, &Sharing::ALL)?,
            Self::Amounts(amounts) if is_unset => amounts.clear(),
            Self::Amounts(amounts) => merge(amounts, value, units::amount)?,
            Self::Weights(weight, by_model) => {
                merge(by_model, value, |_, text| count(text).map(u64::from))?;
                *weight = by_model
                    .remove("gpus")
                    .map_or(*weight, |number| number as u32);
            }
            Self::Budget(budget) if is_unset => *budget = None,
            Self::Budget(budget) => *budget = Some(read_budget(value, *budget)?),
        }
        Ok(())
    }

    pub(super) fn value(self) -> Value {
        match self {
            Self::Name(name) => json!(name),
            Self::Names(list) | Self::Allowed(list) | Self::Nodes(list) => json!(list),
            Self::Labels(labels) => json!(labels),
            Self::Flag(flag) => json!(flag),
            Self::MaybeFlag(flag) => json!(flag),
            Self::Count(number) => json!(number),
            Self::Integer(number) => json!(number),
            Self::MaybeInteger(number) => json!(number),
            Self::Gpus(amount) | Self::GpuLimit(amount, _) => scaled_value(*amount, MILLI),
            Self::Memory(bytes) => units::memory_value(*bytes),
            Self::Time(ms) => units::time_value(*ms),
            Self::Delay(ms) => ms.map(units::time_value).into(),
            Self::State(state) => state.name().into(),
            Self::Sharing(sharing) => sharing.name().into(),
            Self::Amounts(amounts) => units::amounts_value(amounts),
            Self::Weights(weight, by_model) => {
                let by_model = by_model.iter().map(|(name, weight)| (name.as_str(), *weight));
                [("gpus", u64::from(*weight))].into_iter().chain(by_model).collect()
            }
            Self::Budget(budget) => budget.map_or(Value::Null, |budget| {
                let hours = scaled_value(budget.gpu_ms, HOUR_MS);
                json!({ "gpu_hours": hours, "period": budget.period.name(), "strict": budget.is_strict })
            }),
        }
    }
}

fn is_none(text: &str) -> bool {
    ["none", "unlimited", "infinite"]
        .iter()
        .any(|word| word.eq_ignore_ascii_case(text))
}

fn scalar(value: &Value) -> Result<&str, Wrong> {
    value
        .as_str()
        .ok_or_else(|| invalid(&value.to_string(), "a single value, not a list or table"))
}

fn count(text: &str) -> Result<u32, Wrong> {
    u32::try_from(scaled(text, 1)?).map_err(|_| invalid(text, "a smaller number"))
}

fn integer(text: &str) -> Result<i32, Wrong> {
    text.parse()
        .map_err(|_| invalid(text, "a whole number of up to nine digits"))
}

fn choice<T: Copy>(text: &str, all: &[(&str, T)]) -> Result<T, Wrong> {
    let found = all.iter().find(|(name, _)| name.eq_ignore_ascii_case(text));
    found
        .map(|(_, value)| *value)
        .ok_or_else(|| unknown(text, all.iter().map(|(name, _)| *name)))
}

fn names(value: &Value) -> Result<Vec<String>, Wrong> {
    match value {
        Value::Array(items) => items
            .iter()
            .map(|item| scalar(item).map(str::to_owned))
            .collect(),
        Value::String(text) => {
            let names = text
                .split(',')
                .map(str::trim)
                .filter(|name| !name.is_empty());
            Ok(names.map(str::to_owned).collect())
        }
        other => Err(invalid(&other.to_string(), "a list of names")),
    }
}

/// Removing the last name from an access list must not open it.
fn filled(names: Vec<String>) -> Result<Vec<String>, Wrong> {
    match names.is_empty() {
        true => Err((
            "an empty list would restrict nothing".into(),
            "list some names, or write \"*\" to lift the restriction".into(),
        )),
        false => Ok(names),
    }
}

/// Of a table, or of `NAME=VALUE,…`, where a value without a name belongs to `bare`.
fn pairs<'v>(value: &'v Value, bare: Option<&'v str>) -> Result<BTreeMap<&'v str, &'v str>, Wrong> {
    let text = match value {
        Value::Object(table) => {
            return table
                .iter()
                .map(|(name, value)| Ok((name.as_str(), scalar(value)?)))
                .collect();
        }
        Value::String(text) => text,
        other => return Err(invalid(&other.to_string(), "a table: { NAME = VALUE }")),
    };
    let mut pairs = BTreeMap::new();
    for item in text.split(',') {
        let pair = item.split_once('=').or(bare.map(|name| (name, item)));
        if pair.is_none_or(|(name, value)| pairs.insert(name.trim(), value.trim()).is_some()) {
            return Err(invalid(
                text,
                "commas separate NAME=VALUE, with each name once",
            ));
        }
    }
    Ok(pairs)
}

fn merge(
    amounts: &mut Amounts,
    value: &Value,
    read: fn(Resource<'_>, &str) -> Result<u64, Wrong>,
) -> Result<(), Wrong> {
    for (name, text) in pairs(value, Some("gpus"))? {
        let resource = Resource::parse(name).ok_or_else(|| match name.split_once(':') {
            Some((_, model)) if !model.is_empty() => {
                unknown(name, [format!("gpus:{model}").as_str()])
            }
            _ => unknown(name, Resource::NAMES.split(", ")),
        })?;
        match is_none(text) {
            true => amounts.remove(name),
            false => amounts.insert(name.to_owned(), read(resource, text)?),
        };
    }
    Ok(())
}

fn read_budget(value: &Value, before: Option<Budget>) -> Result<Budget, Wrong> {
    let short = value
        .as_str()
        .map(|text| Value::from(text.replacen('/', ",period=", 1)));
    let parts = pairs(short.as_ref().unwrap_or(value), Some("gpu_hours"))?;
    let mut budget = before.unwrap_or_default();
    for (key, text) in &parts {
        match *key {
            "gpu_hours" => budget.gpu_ms = scaled(text, HOUR_MS)?,
            "period" => budget.period = choice(text, &Period::ALL)?,
            "strict" => budget.is_strict = choice(text, &FLAGS)?,
            _ => return Err(unknown(key, ["gpu_hours", "period", "strict"])),
        }
    }
    match ["gpu_hours", "period"]
        .iter()
        .find(|key| before.is_none() && !parts.contains_key(*key))
    {
        Some(key) => Err((
            format!("`{key}` is missing"),
            "give GPU-hours and a period, such as \"5000/month\" or \"5000/total\"".into(),
        )),
        None => Ok(budget),
    }
}
