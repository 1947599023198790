//! Warnings about variables that the submitter has, and that a job seems to need but will not get.

use std::collections::{BTreeMap, BTreeSet};

use berth_template::placeholder::is_name_char;
use berth_types::{GroupSpec, JobSpec};

use super::scheduling::is_set_by_berth;

/// Variables that the node or the shell sets.
const PROVIDED_VARIABLES: &str =
    "PATH HOME USER LOGNAME SHELL LANG LC_ALL LC_CTYPE TZ TMPDIR PWD OLDPWD SHLVL HOSTNAME IFS _
    OMP_NUM_THREADS PYTHONUNBUFFERED SLURMD_NODENAME";
/// Variables that frameworks read without the command mentioning them.
const WELL_KNOWN_VARIABLES: &str = "HF_HOME HF_TOKEN HF_ENDPOINT HF_HUB_CACHE HF_HUB_OFFLINE HF_DATASETS_CACHE HF_DATASETS_OFFLINE
    HUGGING_FACE_HUB_TOKEN HUGGINGFACE_HUB_CACHE TRANSFORMERS_CACHE TRANSFORMERS_OFFLINE TORCH_HOME PYTORCH_CUDA_ALLOC_CONF
    PYTORCH_ALLOC_CONF CUBLAS_WORKSPACE_CONFIG CUDA_LAUNCH_BLOCKING KERAS_BACKEND TFDS_DATA_DIR PYTHONHASHSEED";
const WELL_KNOWN_PREFIXES: [&str; 9] = [
    "WANDB_", "MLFLOW_", "COMET_", "NEPTUNE_", "CLEARML_", "NCCL_", "JAX_", "XLA_", "VLLM_",
];
/// The text that precedes a variable's name where a shell, Python or Hydra reads it.
const READ_PREFIXES: [&str; 7] = [
    "$",
    "${",
    "printenv",
    "environ[",
    "environ.get(",
    "getenv(",
    "oc.env:",
];

/// The missing variables of the jobs of one submission.
#[derive(Debug, Default)]
pub struct MissingEnv(BTreeSet<String>);

impl MissingEnv {
    /// Adds a job's missing variables. `read_script` returns the text of a script that a command names.
    pub fn add(
        &mut self,
        spec: &JobSpec,
        submitter: &BTreeMap<String, String>,
        read_script: &mut dyn FnMut(&str) -> Option<String>,
    ) {
        // Batch scripts get the variables that `--export` names, by default all.
        for group in spec.groups.iter().filter(|_| spec.batch.is_none()) {
            let command = group.command.join(" ");
            let words = command.split(|c: char| c.is_whitespace() || ";&|()'\"".contains(c));
            let scripts = words.filter(|word| {
                [".sh", ".bash", ".py", ".env"]
                    .iter()
                    .any(|suffix| word.ends_with(suffix))
            });
            let scripts: Vec<_> = scripts.filter_map(&mut *read_script).collect();
            let uses = first_uses([&command].into_iter().chain(&scripts));
            let missing = submitter.iter().filter(|(name, value)| {
                let is_needed = uses
                    .get(name.as_str())
                    .map_or_else(|| is_well_known(name), |first| *first == VariableUse::Read);
                is_needed && !value.is_empty() && !is_provided(spec, group, name)
            });
            self.0.extend(missing.map(|(name, _)| name.clone()));
        }
    }

    /// Returns at most two warnings, which contain names but no values. Credentials belong in secrets, because a job's
    /// record shows its `env`.
    pub fn warnings(&self) -> Vec<String> {
        let (secret, plain): (Vec<_>, Vec<_>) = self
            .0
            .iter()
            .map(String::as_str)
            .partition(|name| is_credential(name));
        let kinds = [
            (plain, "set `env_from_submitter"),
            (secret, "use `berth secret set` and `secrets"),
        ];
        let kinds = kinds.into_iter().filter(|(names, _)| !names.is_empty());
        kinds
            .map(|(names, fix)| {
                format!(
                    "warning: the job does not inherit your {}; {fix} = {names:?}`",
                    names.join(", ")
                )
            })
            .collect()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum VariableUse {
    Read,
    Assigned,
}

/// Whether each variable is read before it is assigned. This is a heuristic, which parses neither shell nor Python.
fn first_uses<'a>(texts: impl Iterator<Item = &'a String>) -> BTreeMap<&'a str, VariableUse> {
    let mut uses = BTreeMap::new();
    let lines = texts
        .flat_map(|text| text.lines())
        .filter(|line| !line.trim_start().starts_with('#'));
    for statement in lines.flat_map(|line| line.split([';', '&'])) {
        let mut offset = 0;
        let mut assigned = Vec::new();
        for piece in statement.split_inclusive(|c| !is_name_char(c)) {
            let name = piece.trim_end_matches(|c| !is_name_char(c));
            let before = &statement[..offset];
            let after = &statement[offset + name.len()..];
            offset += piece.len();
            if name.is_empty() {
                continue;
            }
            let before = before.trim_end_matches([' ', '"', '\'']);
            if after.trim_start_matches(['"', '\'']).starts_with("] = ") {
                assigned.push(name);
            } else if READ_PREFIXES.iter().any(|prefix| before.ends_with(prefix)) {
                uses.entry(name).or_insert(VariableUse::Read);
            } else if after.starts_with('=')
                || ["for", "read", "read -r"]
                    .iter()
                    .any(|word| before.ends_with(word))
            {
                assigned.push(name);
            }
        }
        // `LR=${LR:-0.1}` reads before it assigns.
        for name in assigned {
            uses.entry(name).or_insert(VariableUse::Assigned);
        }
    }
    uses
}

fn is_well_known(name: &str) -> bool {
    // Container images describe themselves in variables such as `NCCL_VERSION`.
    let has_prefix = WELL_KNOWN_PREFIXES
        .iter()
        .any(|prefix| name.starts_with(prefix))
        && !name.ends_with("_VERSION");
    has_prefix
        || WELL_KNOWN_VARIABLES
            .split_whitespace()
            .any(|candidate| candidate == name)
}

fn is_provided(spec: &JobSpec, group: &GroupSpec, name: &str) -> bool {
    let parameters = spec
        .array
        .iter()
        .flat_map(|array| &array.axes)
        .flat_map(|axis| &axis.names);
    let secrets = spec.setup.iter().flat_map(|setup| setup.secret_names());
    let role_names = group.role.iter().flat_map(|role| role.env.keys());
    is_set_by_berth(name)
        || PROVIDED_VARIABLES
            .split_whitespace()
            .any(|provided| provided == name)
        || spec
            .env
            .keys()
            .chain(role_names)
            .chain(parameters)
            .chain(secrets)
            .any(|set| set == name)
}

fn is_credential(name: &str) -> bool {
    name.split('_')
        .any(|word| matches!(word, "TOKEN" | "KEY" | "APIKEY" | "SECRET" | "PASSWORD"))
}

#[cfg(test)]
mod tests {
    use super::super::{JobFileFormat, tests::read_text};
    use super::*;

    fn warnings(file: &str, script: &str, names: &str) -> Vec<String> {
        let submitter = names
            .split(' ')
            .map(|name| (name.into(), "value".into()))
            .collect();
        let mut missing = MissingEnv::default();
        missing.add(
            &read_text(file, JobFileFormat::Toml).unwrap(),
            &submitter,
            &mut |_| Some(script.into()),
        );
        missing.warnings()
    }

    #[test]
    fn variable_is_missing_if_read_before_assignment() {
        for (command, keys, script, is_missing) in [
            ("mkdir größe/$RUN", "", "", true),
            ("RUN=${RUN:-a}; echo $RUN", "", "", true),
            ("sh go.sh; date", "", "cd \"${RUN}\"", true),
            ("python a.py", "", "RUN = os.environ['RUN']", true),
            ("python a.py", "", "os.getenv(\"RUN\", 1)", true),
            ("python a.py", "", "os.environ['RUN'] = 'a'", false),
            ("RUN=a python a.py", "", "os.getenv('RUN')", false),
            ("sh go.sh", "", "# $RUN", false),
            ("echo RUN $RUNS $HOME $RANK $UNSET", "", "", false),
            ("export RUN=a && echo $RUN", "", "", false),
            ("for RUN in a b; do echo $RUN; done", "", "", false),
            ("echo $RUN", "env.RUN = 'a'", "", false),
            ("echo $RUN", "parameters.RUN = [1, 2]", "", false),
            ("echo $RUN", "secrets = ['RUN']", "", false),
        ] {
            let file = format!("command = '{command}'\n{keys}");
            let lines = warnings(&file, script, "RUN HOME RANK NCCL_VERSION");
            assert_eq!(lines.len(), usize::from(is_missing), "{file} {script}");
        }
    }

    #[test]
    fn framework_variables_are_reported_and_tokens_suggest_secrets() {
        let file = "command = 'train'\nenv_from_submitter = ['WANDB_MODE']";
        let lines = warnings(file, "", "HF_HOME HF_TOKEN WANDB_MODE");
        assert!(lines[0].ends_with(r#"`env_from_submitter = ["HF_HOME"]`"#));
        assert!(lines[1].ends_with(r#"`secrets = ["HF_TOKEN"]`"#));
    }
}
