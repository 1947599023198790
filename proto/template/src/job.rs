//! Every text of a job that may have placeholders, filled.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::{Element, JobId, JobSpec, JobView, Setup, Watch};

use crate::placeholder;
use crate::values::Values;
use crate::{launcher, resume};

/// Which job of those that a spec describes.
#[derive(Clone, Copy, Debug)]
pub struct Instance<'a> {
    /// Its id.
    pub id: JobId,
    /// Which element of which array it is.
    pub element: Option<Element>,
    /// The values of that element.
    pub parameters: &'a BTreeMap<String, String>,
}

/// What the tasks of a job are given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filled {
    /// The job's name.
    pub name: String,
    /// Program and arguments, by group.
    pub commands: Vec<Arc<[String]>>,
    /// The job's variables, and its parameters.
    pub env: BTreeMap<String, String>,
    /// What overrides `env`, by group; empty without roles.
    pub role_envs: Vec<BTreeMap<String, String>>,
    /// [`JobSpec::work_dir`].
    pub work_dir: String,
    /// [`CheckpointSpec::dir`](berth_types::CheckpointSpec::dir).
    pub checkpoint_dir: String,
    /// [`CheckpointSpec::watch`](berth_types::CheckpointSpec::watch).
    pub watch: Option<Arc<Watch>>,
    /// [`JobSpec::setup`].
    pub setup: Option<Arc<Setup>>,
}

/// The variable that has the port of a replica, or of a role with a check.
pub const PORT: &str = "BERTH_PORT";

/// With a replica's port in the place of `$BERTH_PORT`, also where no shell reads the text.
pub fn with_port(text: &str, port: u16) -> String {
    placeholder::replace(text, |found| {
        (found.has_dollar() && found.name == PORT).then(|| port.to_string())
    })
}

impl Filled {
    /// For a replica: all its workers are told where the first one is to listen.
    pub fn set_port(&mut self, port: u16) {
        self.set_variables(BTreeMap::from([(PORT.to_owned(), port.to_string())]));
    }

    /// Adds variables that depend on the placement, and expands them also where no shell reads the text.
    pub fn set_variables(&mut self, variables: BTreeMap<String, String>) {
        let expand = |text: &String| {
            placeholder::replace(text, |found| {
                variables
                    .get(found.name)
                    .filter(|_| found.has_dollar())
                    .cloned()
            })
        };
        for command in &mut self.commands {
            *command = command.iter().map(expand).collect();
        }
        for env in self.role_envs.iter_mut().chain([&mut self.env]) {
            env.retain(|name, _| !variables.contains_key(name));
            env.values_mut().for_each(|value| *value = expand(value));
        }
        self.env.extend(variables);
    }
}

/// What the tasks of a sound job are given, with its groups at the sizes that the spec has now.
pub fn fill(spec: &JobSpec, instance: Instance<'_>) -> Filled {
    // Slurm knows no placeholders but those of output files.
    if spec.batch.is_some() {
        return pasted(spec, &[]);
    }
    fill_with(spec, instance, &Values::new(spec, instance))
}

pub(crate) fn fill_with(spec: &JobSpec, instance: Instance<'_>, values: &Values<'_>) -> Filled {
    let variable = |(key, text): (&String, &String)| (key.clone(), values.variable(text));
    let mut env: BTreeMap<String, String> = spec.env.iter().map(variable).collect();
    let path = |text: &str, escape: fn(&str) -> String| values.path(text, &env, escape);
    let work_dir = path(&spec.work_dir, str::to_owned);
    let checkpoint_dir = path(&spec.checkpoint.dir, str::to_owned);
    let setup = spec.setup.as_deref().map(|setup| {
        let mut setup = setup.clone();
        for file in [&mut setup.output, &mut setup.error] {
            *file = path(file, |value| value.replace('%', "%%"));
        }
        for source in setup.datasets.values_mut() {
            *source = path(source, str::to_owned);
        }
        for pattern in &mut setup.download {
            *pattern = path(pattern, as_in_gitignore);
        }
        Arc::new(setup)
    });
    let command = |(index, group)| match spec.launcher_of(group) {
        Some(template) => launcher::command(template, (index, group), values).into(),
        None => resume::arguments(&group.command, values).into(),
    };
    let role_env = |group: &berth_types::GroupSpec| group.env().map(variable).collect();
    let roles = spec.groups.iter().filter(|_| spec.has_roles());
    env.extend(instance.parameters.clone());
    Filled {
        commands: spec.groups.iter().enumerate().map(command).collect(),
        watch: (spec.checkpoint.watch.as_deref()).map(|own| Arc::new(watch(own, values))),
        role_envs: roles.map(role_env).collect(),
        name: values.name.clone(),
        env,
        work_dir,
        checkpoint_dir,
        setup,
    }
}

/// The same for an element of an array from before cluster version 8, whose commands were written for this: each `{NAME}` is
/// replaced in turn, as text.
pub fn pasted(spec: &JobSpec, parameters: &[(&str, &str)]) -> Filled {
    let paste = |text: &String| {
        let named = parameters.iter().filter(|_| text.contains('{'));
        named.fold(text.clone(), |text, (name, value)| {
            text.replace(&format!("{{{name}}}"), value)
        })
    };
    let commands = spec.groups.iter();
    let commands = commands.map(|group| group.command.iter().map(paste).collect());
    let mut env = spec.env.clone();
    let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    env.extend(parameters.iter().map(owned));
    Filled {
        name: spec.name.clone(),
        commands: commands.collect(),
        role_envs: Vec::new(),
        env,
        work_dir: spec.work_dir.clone(),
        checkpoint_dir: spec.checkpoint.dir.clone(),
        watch: None,
        setup: spec.setup.clone(),
    }
}

/// Gives the view of an element its own name and labels, which nobody but people reads.
pub fn fill_view(view: &mut JobView) {
    let has_some = |text: &String| text.contains(['{', '$']);
    let spec = &view.spec;
    if view.parameters.is_empty() || !(has_some(&spec.name) || spec.labels.values().any(has_some)) {
        return;
    }
    let instance = Instance {
        id: view.id,
        element: view.element,
        parameters: &view.parameters,
    };
    let values = Values::new(spec, instance);
    let mut own = JobSpec::clone(spec);
    own.name.clone_from(&values.name);
    for label in own.labels.values_mut() {
        *label = values.text(label, str::to_owned);
    }
    view.spec = Arc::new(own);
}

/// Its other variables are the task's, and are read on the node.
fn watch(own: &Watch, values: &Values<'_>) -> Watch {
    let complete = placeholder::replace(&own.complete, |found| {
        // That one is the checkpoint's name.
        let found = Some(found).filter(|found| found.written != "{name}")?;
        values.parameter(found.name).map(as_in_glob)
    });
    Watch {
        pattern: values.text(&own.pattern, as_in_glob),
        complete,
    }
}

fn as_in_glob(value: &str) -> String {
    let escaped = value.chars().map(|c| match c {
        '*' | '?' | '[' | '$' => format!("[{c}]"),
        _ => c.to_string(),
    });
    escaped.collect()
}

fn as_in_gitignore(value: &str) -> String {
    let escaped = value.chars().map(|c| match c {
        '*' | '?' | '[' | ']' | '{' | '}' | '\\' | '!' | '#' => format!("\\{c}"),
        _ => c.to_string(),
    });
    escaped.collect()
}
