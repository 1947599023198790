//! Detects from a container's environment, command and inline script whether its rendezvous involves other pods. The
//! rendezvous is how the processes of a distributed training run find each other.
//!
//! A value that cannot be determined is assumed to involve them: half a gang can deadlock, while a needless gang only
//! waits longer.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde_json::Value;

use super::api::{Container, Variable};

/// A container that mentions none of these has no rendezvous.
const KEYWORDS: [&str; 7] = [
    "master_addr",
    "world_size",
    "nnodes",
    "rdzv",
    "node_rank",
    "machine_rank",
    "coordinator_address",
];
/// Stands for a value that is known only at run time.
const UNKNOWN: &str = "?";
/// Bounds the expansion of variables that refer to each other.
const MAX_DEPTH: u32 = 4;
const MAX_VALUE_CHARS: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
enum RendezvousSetting {
    Nodes,
    Address,
    NodeRank,
    WorldSize,
    /// An option that local runs have too, such as `--rdzv-backend`.
    Neutral,
    /// Any other word with a keyword in it.
    Other,
}

fn normalised(word: &str) -> String {
    word.trim_start_matches(['-', '+'])
        .to_lowercase()
        .replace('-', "_")
}

fn has_keyword(word: &str) -> bool {
    let word = normalised(word);
    KEYWORDS.iter().any(|keyword| word.contains(keyword))
}

impl RendezvousSetting {
    fn from_name(word: &str) -> Option<Self> {
        // Hydra and Lightning put a section before the name, and torchrun reads each flag from `PET_NAME` too.
        let name = normalised(word.rsplit('.').next()?);
        let setting = match name.trim_start_matches("pet_").trim_start_matches("jax_") {
            "nnodes" | "num_nodes" | "num_machines" => Self::Nodes,
            "master_addr"
            | "master_address"
            | "rdzv_endpoint"
            | "coordinator_address"
            | "main_process_ip"
            | "dist_url"
            | "init_method" => Self::Address,
            "node_rank" | "machine_rank" => Self::NodeRank,
            "world_size" => Self::WorldSize,
            "rdzv_backend" | "rdzv_id" | "rdzv_conf" | "local_world_size" => Self::Neutral,
            _ if has_keyword(word) => Self::Other,
            _ => return None,
        };
        Some(setting)
    }
}

/// Parses `$NAME`, `$(NAME)` or `${NAME:-DEFAULT}` at the start of a word. Returns the name, the default and the rest
/// of the word.
fn parse_reference(word: &str) -> Option<(&str, Option<&str>, &str)> {
    let word = word.strip_prefix('$')?;
    let Some(inner) = word.strip_prefix(['{', '(']) else {
        let end = word.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let (name, rest) = word.split_at(end.unwrap_or(word.len()));
        return Some((name, None, rest));
    };
    let (inner, rest) = inner.split_once(['}', ')'])?;
    Some(match inner.split_once(":-") {
        Some((name, default)) => (name, Some(default), rest),
        None => (inner, None, rest),
    })
}

fn env_value(variable: &Variable) -> String {
    let field = variable.value_from["fieldRef"]["fieldPath"].as_str();
    match (&variable.value, field) {
        // The pod's own address or name keeps a rendezvous within the pod, as `localhost` does.
        (_, Some("status.podIP" | "metadata.name")) => "localhost".into(),
        (Value::String(text), _) => text.trim().into(),
        _ => UNKNOWN.into(),
    }
}

/// The words of a command line or script, without comments and quotes. Each `=` and each end of a statement is a word.
fn command_words(container: &Container) -> Vec<String> {
    let parts = container.command.iter().chain(&container.args).map(|part| {
        let lines = part
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'));
        Vec::from_iter(lines).join("\n")
    });
    let text = Vec::from_iter(parts)
        .join(" ")
        .replace("\\\n", " ")
        .replace("$(hostname -i)", "localhost")
        .replace(":=", ":-")
        .replace(['"', '\''], "")
        .replace(['[', ']', ','], " ")
        .replace(['\n', ';', '&'], " ; ")
        .replace('=', " = ");
    text.split_whitespace().map(String::from).collect()
}

struct ShellVariables<'c> {
    /// Values by name. A variable that is assigned different values is [`UNKNOWN`], since a script may branch.
    values: BTreeMap<&'c str, String>,
    /// True if no ConfigMap or Secret adds more variables.
    is_complete: bool,
}

impl<'c> ShellVariables<'c> {
    /// Expands a variable reference at the start of `word`.
    fn expand(&self, word: &str) -> String {
        self.expand_at_depth(word, 0)
    }

    fn expand_at_depth(&self, word: &str, depth: u32) -> String {
        if depth >= MAX_DEPTH {
            return word.into();
        }
        let Some((name, default, rest)) = parse_reference(word) else {
            return word.into();
        };
        let value = match self.values.get(name) {
            Some(value) => value,
            None if name.eq_ignore_ascii_case("hostname") => "localhost",
            None if self.is_complete => default.unwrap_or(UNKNOWN),
            None => UNKNOWN,
        };
        let value = self.expand_at_depth(value, depth + 1);
        format!("{value:.MAX_VALUE_CHARS$}{rest}")
    }

    fn assign(&mut self, name: &'c str, value: &str) {
        let current = self.values.entry(name).or_insert_with(|| value.into());
        if current != value {
            *current = UNKNOWN.into();
        }
    }
}

/// Every rendezvous setting of a container, with its value.
fn rendezvous_settings(
    container: &Container,
    words: &[String],
) -> Vec<(RendezvousSetting, String)> {
    let mut variables = ShellVariables {
        values: BTreeMap::new(),
        is_complete: container.env_from.is_empty(),
    };
    let mut settings = Vec::new();
    for variable in &container.env {
        let value = variables.expand(&env_value(variable));
        variables.assign(&variable.name, &value);
        if let Some(setting) = RendezvousSetting::from_name(&variable.name) {
            settings.push((setting, value));
        }
    }
    for (index, word) in words.iter().enumerate() {
        let (name, value) = match (parse_reference(word), &words[index + 1..]) {
            (Some((name, ..)), _) => (name, variables.expand(word)),
            (None, [equals, value, ..]) if equals == "=" => {
                let value = variables.expand(value);
                variables.assign(word, &value);
                (word.as_str(), value)
            }
            (None, [value, ..]) if word.starts_with('-') => {
                (word.as_str(), variables.expand(value))
            }
            // As in `export NAME` or `os.environ[NAME]`.
            _ => (word.as_str(), variables.expand(&format!("${word}"))),
        };
        // The URL `env://` only refers to `MASTER_ADDR`.
        if let Some(setting) = RendezvousSetting::from_name(name)
            && !value.starts_with("env://")
        {
            settings.push((setting, value));
        }
    }
    settings
}

fn is_loopback(address: &str) -> bool {
    let address = address.trim_start_matches("tcp://");
    let host = address.split(':').next().unwrap_or_default();
    let ip = address
        .parse::<IpAddr>()
        .or_else(|_| host.parse())
        .or_else(|_| address.parse::<SocketAddr>().map(|socket| socket.ip()));
    host.eq_ignore_ascii_case("localhost")
        || ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
}

/// False if a container has no rendezvous, or one that stays within its pod.
pub(crate) fn spans_pods(container: &Container) -> bool {
    let names = container.env.iter().map(|variable| &variable.name);
    let mut texts = names.chain(&container.command).chain(&container.args);
    if !texts.any(|text| has_keyword(text)) {
        return false;
    }

    let words = command_words(container);
    let settings = rendezvous_settings(container, &words);
    // Whether every value of a setting passes a test, or `None` if the setting is absent.
    let all_values = |setting: RendezvousSetting, test: fn(&str) -> bool| {
        let values = settings.iter().filter(|(other, _)| *other == setting);
        values
            .map(|(_, value)| test(value))
            .reduce(|all, next| all && next)
    };
    // A count is `N`, or torchrun's elastic `MIN:MAX`.
    let is_one = |count: &str| matches!(count, "1" | "1:1");
    let allows_one = |count: &str| {
        let minimum = count.split(':').next().unwrap_or_default();
        !matches!(minimum.parse::<u64>(), Ok(2..))
    };
    let one_node = all_values(RendezvousSetting::Nodes, is_one);
    let one_process = all_values(RendezvousSetting::WorldSize, is_one);
    let loopback = all_values(RendezvousSetting::Address, is_loopback);
    let is_first_node = all_values(RendezvousSetting::NodeRank, |rank| rank == "0") != Some(false);
    let is_standalone = words.iter().any(|word| word == "--standalone")
        || container
            .env
            .iter()
            .any(|variable| variable.name == "PET_STANDALONE" && variable.value == "1");

    // A definite node count decides. Failing that, signs of a single process do, and then the address.
    let is_local = match (one_node, loopback) {
        (Some(true), _) => true,
        _ if all_values(RendezvousSetting::Nodes, allows_one) == Some(false) => false,
        (None, _) if is_standalone || one_process == Some(true) => true,
        (_, Some(is_loopback)) => is_loopback && is_first_node,
        // The node count is unknown, or a range that starts at one.
        (Some(false), None) => is_standalone && is_first_node,
        // With neither a node count nor an address, any setting that might involve other pods counts.
        (None, None) => {
            is_first_node
                && one_process.is_none()
                && container.env_from.is_empty()
                && settings
                    .iter()
                    .all(|(setting, _)| *setting != RendezvousSetting::Other)
        }
    };
    !is_local
}
