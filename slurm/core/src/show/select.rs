//! Which rows the options of `squeue`, `sacct`, `scancel` and `sprio` mean.

use berth_types::{Indices, StepRecord};

use super::Site;
use super::rows::{Row, STATES};
use crate::Refusal;
use crate::options::Options;
use crate::values::{self, Named};

/// Options under any of their names, and the field that each looks at.
const BY_FIELD: [(&str, &str); 8] = [
    ("account", "Account"),
    ("accounts", "Account"),
    ("partition", "Partition"),
    ("qos", "QOS"),
    ("reservation", "Reservation"),
    ("name", "Name"),
    ("jobname", "Name"),
    ("wckeys", "WCKey"),
];

/// What is asked for. An empty list allows anything.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// Jobs, elements and steps.
    pub named: Vec<Named>,
    /// Names or numbers.
    pub users: Vec<String>,
    /// In Slurm's long words.
    pub states: Vec<&'static str>,
    nodes: Vec<String>,
    fields: Vec<(&'static str, Vec<String>)>,
}

impl Selection {
    /// `named` are ids with commas or spaces between them.
    ///
    /// # Errors
    /// For an id or a state that is none.
    pub fn of(options: &Options, named: &str, site: &Site) -> Result<Self, Refusal> {
        let owned = |name: &str| Vec::from_iter(options.list(name).into_iter().map(str::to_owned));
        let mut states = Vec::new();
        for text in [options.list("states"), options.list("state")].concat() {
            let is_it = |(long, short): &&(&str, &str)| {
                ["all", long, short]
                    .iter()
                    .any(|own| own.eq_ignore_ascii_case(text))
            };
            let before = states.len();
            states.extend(STATES.iter().filter(is_it).map(|(long, _)| *long));
            if states.len() == before {
                return Err(Refusal::new(format!(
                    "Invalid job state specified: {text}\nValid job states include: {}",
                    state_names()
                )));
            }
        }
        let fields = BY_FIELD.into_iter().chain([
            ("wckey", "WCKey"),
            ("constraints", "Feature"),
            ("licenses", "Licenses"),
        ]);
        Ok(Self {
            named: Named::all(named).map_err(|id| Refusal::new(format!("Invalid job id {id}")))?,
            users: if options.has("me") {
                vec![site.user.clone()]
            } else {
                owned("user")
            },
            states,
            nodes: options.read("nodelist", values::nodes)?.unwrap_or_default(),
            fields: fields
                .map(|(option, field)| (field, owned(option)))
                .filter(|(_, values)| !values.is_empty())
                .collect(),
        })
    }

    /// True if it says nothing.
    pub fn is_empty(&self) -> bool {
        self.named.is_empty()
            && self.users.is_empty()
            && self.states.is_empty()
            && self.nodes.is_empty()
            && self.fields.is_empty()
    }

    /// The fields that it looks at.
    pub(super) fn fields(&self) -> impl Iterator<Item = &'static str> {
        self.fields.iter().map(|(name, _)| *name)
    }

    /// The only value that it allows a field, so that masters can leave out the rest.
    pub fn only(&self, field: &str) -> Option<String> {
        let values = if field == "UserName" {
            &self.users
        } else {
            &self.fields.iter().find(|(own, _)| *own == field)?.1
        };
        values
            .first()
            .filter(|first| {
                values.len() == 1 && (field != "UserName" || first.parse::<u32>().is_err())
            })
            .cloned()
    }

    /// The row, or those of its elements that are meant. `state` is the one that the command gives it.
    pub fn narrowed<'a>(&self, mut row: Row<'a>, state: &str, site: &Site) -> Option<Row<'a>> {
        let is_user = |user: &String| {
            *user == row.job.spec.user
                || site
                    .accounts
                    .get(&row.job.spec.user)
                    .is_some_and(|ids| ids.uid.to_string() == *user)
        };
        let has = |(field, values): &(&str, Vec<String>)| {
            let value = row.bare(site, field);
            values.contains(&value)
                || *field == "Partition"
                    && value
                        .split(',')
                        .any(|queue| values.iter().any(|wanted| wanted == queue))
        };
        let passes = (self.states.is_empty() || self.states.contains(&state))
            && (self.users.is_empty() || self.users.iter().any(is_user))
            && self.fields.iter().all(has)
            && (self.nodes.is_empty()
                || row
                    .nodes()
                    .iter()
                    .any(|node| self.nodes.iter().any(|own| own == node)));
        if !passes || self.named.is_empty() {
            return passes.then_some(row);
        }
        let Some(rest) = &row.rest else {
            return self
                .named
                .iter()
                .any(|own| means(own, &row, row.index()))
                .then_some(row);
        };
        let left = Indices::of_numbers(
            rest.iter()
                .filter(|index| self.named.iter().any(|own| means(own, &row, Some(*index)))),
        );
        row.rest = Some(Some(left).filter(|left| !left.is_empty())?);
        Some(row)
    }

    /// False if only steps of a row that passes are meant.
    pub fn means_all_of(&self, row: &Row<'_>) -> bool {
        let mut steps = self.named.iter().filter(|own| own.step.is_some());
        let mut whole = self.named.iter().filter(|own| own.step.is_none());
        let is_it = |own: &Named| means(own, row, row.index());
        !steps.any(is_it) || whole.any(is_it)
    }

    /// True if a step of a row that passes is meant.
    pub fn has_step(&self, row: &Row<'_>, step: &StepRecord) -> bool {
        let is_it = |own: &Named| {
            means(own, row, row.index()) && own.step.is_none_or(|number| number == step.number)
        };
        self.named.is_empty() || self.named.iter().any(is_it)
    }
}

fn means(named: &Named, row: &Row<'_>, index: Option<u32>) -> bool {
    match &named.elements {
        None if named
            .component
            .is_some_and(|at| at != row.component.unwrap_or(0)) =>
        {
            false
        }
        None => named.job == row.job.id || Some(named.job) == row.array_id(),
        Some(some) => {
            Some(named.job) == row.array_id()
                && index.is_some_and(|index| some.position(index).is_some())
        }
    }
}

/// All states, for people.
pub fn state_names() -> String {
    STATES.map(|(long, _)| long.to_lowercase()).join(",")
}
