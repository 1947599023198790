//! Filters job rows by the options of `squeue`, `sacct`, `scancel` and `sprio`.

use berth_types::{IndexRanges, StepRecord};

use super::DisplayContext;
use super::rows::{STATES, SlurmRow};
use crate::SlurmError;
use crate::options::SlurmOptions;
use crate::values::{self, SlurmJobRef};

/// Each filter option, under any of its names, with the field that it filters on.
const FILTER_OPTIONS: [(&str, &str); 8] = [
    ("account", "Account"),
    ("accounts", "Account"),
    ("partition", "Partition"),
    ("qos", "QOS"),
    ("reservation", "Reservation"),
    ("name", "Name"),
    ("jobname", "Name"),
    ("wckeys", "WCKey"),
];

/// The filters of a command. An empty list matches everything.
#[derive(Clone, Debug, Default)]
pub struct JobSelection {
    /// The ids of jobs, array elements and steps.
    pub ids: Vec<SlurmJobRef>,
    /// User names or UIDs.
    pub users: Vec<String>,
    /// Slurm's long state names.
    pub states: Vec<&'static str>,
    nodes: Vec<String>,
    fields: Vec<(&'static str, Vec<String>)>,
}

impl JobSelection {
    /// Builds a filter. `ids` is separated by commas or spaces. Fails on an invalid id or state.
    pub fn from_options(
        options: &SlurmOptions,
        ids: &str,
        context: &DisplayContext,
    ) -> Result<Self, SlurmError> {
        let owned = |name: &str| {
            options
                .list(name)
                .into_iter()
                .map(str::to_owned)
                .collect::<Vec<_>>()
        };
        let mut states = Vec::new();
        for text in [options.list("states"), options.list("state")].concat() {
            let is_match = |(long, short): &&(&str, &str)| {
                ["all", long, short]
                    .iter()
                    .any(|name| name.eq_ignore_ascii_case(text))
            };
            let before = states.len();
            states.extend(STATES.iter().filter(is_match).map(|(long, _)| *long));
            if states.len() == before {
                return Err(SlurmError::new(format!(
                    "Invalid job state specified: {text}\nValid job states include: {}",
                    state_names()
                )));
            }
        }
        let fields = FILTER_OPTIONS.into_iter().chain([
            ("wckey", "WCKey"),
            ("constraints", "Feature"),
            ("licenses", "Licenses"),
        ]);
        Ok(Self {
            ids: SlurmJobRef::parse_list(ids)
                .map_err(|id| SlurmError::new(format!("Invalid job id {id}")))?,
            users: if options.has("me") {
                vec![context.user.clone()]
            } else {
                owned("user")
            },
            states,
            nodes: options
                .parse_with("nodelist", values::nodes)?
                .unwrap_or_default(),
            fields: fields
                .map(|(option, field)| (field, owned(option)))
                .filter(|(_, values)| !values.is_empty())
                .collect(),
        })
    }

    /// True if no filter is set.
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
            && self.users.is_empty()
            && self.states.is_empty()
            && self.nodes.is_empty()
            && self.fields.is_empty()
    }

    /// Yields the names of the fields that are filtered on.
    pub(super) fn fields(&self) -> impl Iterator<Item = &'static str> {
        self.fields.iter().map(|(name, _)| *name)
    }

    /// Returns the value if the filter allows exactly one for `field`, so that the masters can do the filtering.
    pub fn single_value(&self, field: &str) -> Option<String> {
        let values = if field == "UserName" {
            &self.users
        } else {
            &self.fields.iter().find(|(name, _)| *name == field)?.1
        };
        values
            .first()
            .filter(|first| {
                values.len() == 1 && (field != "UserName" || first.parse::<u32>().is_err())
            })
            .cloned()
    }

    /// Returns the row if it matches, narrowed to the selected array elements. `state` is the state that the command
    /// shows for it.
    pub fn apply<'a>(
        &self,
        mut row: SlurmRow<'a>,
        state: &str,
        context: &DisplayContext,
    ) -> Option<SlurmRow<'a>> {
        let is_user = |user: &String| {
            *user == row.job.spec.user
                || context
                    .accounts
                    .get(&row.job.spec.user)
                    .is_some_and(|ids| ids.uid.to_string() == *user)
        };
        let has_value = |(field, values): &(&str, Vec<String>)| {
            let value = row.raw_field(context, field);
            values.contains(&value)
                || *field == "Partition"
                    && value
                        .split(',')
                        .any(|queue| values.iter().any(|name| name == queue))
        };
        let passes = (self.states.is_empty() || self.states.contains(&state))
            && (self.users.is_empty() || self.users.iter().any(is_user))
            && self.fields.iter().all(has_value)
            && (self.nodes.is_empty()
                || row
                    .nodes()
                    .iter()
                    .any(|node| self.nodes.iter().any(|name| name == node)));
        if !passes || self.ids.is_empty() {
            return passes.then_some(row);
        }
        let Some(rest) = &row.unstarted else {
            return self
                .ids
                .iter()
                .any(|id| id_matches(id, &row, row.index()))
                .then_some(row);
        };
        let selected = IndexRanges::from_sorted(
            rest.iter()
                .filter(|index| self.ids.iter().any(|id| id_matches(id, &row, Some(*index)))),
        );
        row.unstarted = Some(Some(selected).filter(|selected| !selected.is_empty())?);
        Some(row)
    }

    /// False if only steps of a matching row were requested.
    pub fn selects_whole_job(&self, row: &SlurmRow<'_>) -> bool {
        let mut steps = self.ids.iter().filter(|id| id.step.is_some());
        let mut whole = self.ids.iter().filter(|id| id.step.is_none());
        let is_match = |id: &SlurmJobRef| id_matches(id, row, row.index());
        !steps.any(is_match) || whole.any(is_match)
    }

    /// True if this step of a matching row was requested.
    pub fn selects_step(&self, row: &SlurmRow<'_>, step: &StepRecord) -> bool {
        let is_match = |id: &SlurmJobRef| {
            id_matches(id, row, row.index()) && id.step.is_none_or(|number| number == step.number)
        };
        self.ids.is_empty() || self.ids.iter().any(is_match)
    }
}

fn id_matches(id: &SlurmJobRef, row: &SlurmRow<'_>, index: Option<u32>) -> bool {
    match &id.elements {
        None if id
            .component
            .is_some_and(|offset| offset != row.component.unwrap_or(0)) =>
        {
            false
        }
        None => id.job == row.job.id || Some(id.job) == row.array_id(),
        Some(elements) => {
            Some(id.job) == row.array_id()
                && index.is_some_and(|index| elements.position(index).is_some())
        }
    }
}

/// Lists all states, for messages.
pub fn state_names() -> String {
    STATES.map(|(long, _)| long.to_lowercase()).join(",")
}
