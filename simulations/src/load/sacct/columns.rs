//! Which column of a history is what. Names are Slurm's, in any case, with or without spaces.

use crate::input::{InputError, Place, clip};

/// Places of the columns that are read.
#[derive(Debug)]
pub(super) struct Columns {
    /// Names of all columns, as the file has them.
    pub(super) names: Vec<String>,
    pub(super) id: usize,
    pub(super) submit: usize,
    pub(super) start: usize,
    pub(super) end: usize,
    pub(super) state: usize,
    pub(super) user: Option<usize>,
    pub(super) account: Option<usize>,
    pub(super) qos: Option<usize>,
    pub(super) partition: Option<usize>,
    pub(super) limit: Option<usize>,
    pub(super) limit_minutes: Option<usize>,
    /// Time that the job ran, without that in which it was suspended; the second in whole seconds.
    pub(super) elapsed: [Option<usize>; 2],
    pub(super) suspended: Option<usize>,
    pub(super) nodes: Option<usize>,
    pub(super) cpus: Option<usize>,
    /// `AllocTRES`, `ReqTRES`.
    pub(super) tres: [Option<usize>; 2],
    /// `AllocGRES`, `ReqGRES`: where histories of old versions, and of sites that do not count GPUs as TRES, tell them.
    pub(super) gres: [Option<usize>; 2],
}

/// Names that tell a line of names. One of them alone may stand in any text.
const KNOWN: [&str; 16] = [
    "jobid",
    "jobidraw",
    "jobname",
    "user",
    "account",
    "partition",
    "submit",
    "start",
    "end",
    "elapsed",
    "state",
    "exitcode",
    "timelimit",
    "alloctres",
    "reqtres",
    "nnodes",
];

/// Longest list of names that is shown in full.
const SHOWN: usize = 200;

/// Whether a word is one of Slurm's commonest names of columns.
pub(super) fn is_known(word: &str) -> bool {
    KNOWN.iter().any(|known| word.eq_ignore_ascii_case(known))
}

impl Columns {
    /// Finds them by their names.
    ///
    /// # Errors
    /// If some that are needed are missing; names them all.
    pub(super) fn of(names: Vec<String>, place: &Place) -> Result<Self, InputError> {
        let plain = |name: &String| name.to_ascii_lowercase().replace([' ', '_'], "");
        let plain: Vec<String> = names.iter().map(plain).collect();
        let find = |name: &str| {
            let mut names = plain.iter();
            names.position(|known| known.eq_ignore_ascii_case(name))
        };
        let tres = [find("AllocTRES"), find("ReqTRES")];
        let gres = [find("AllocGRES"), find("ReqGRES")];
        let needed = [
            ("JobIDRaw", find("JobIDRaw").or(find("JobID"))),
            ("Submit", find("Submit")),
            ("Start", find("Start")),
            ("End", find("End")),
            ("State", find("State")),
            ("AllocTRES", tres.into_iter().chain(gres).flatten().next()),
        ];
        let [
            (_, Some(id)),
            (_, Some(submit)),
            (_, Some(start)),
            (_, Some(end)),
            (_, Some(state)),
            (_, Some(_)),
        ] = needed
        else {
            let missing = needed.iter().filter(|(_, found)| found.is_none());
            let missing: Vec<&str> = missing.map(|(name, _)| *name).collect();
            let first = missing.first().copied().unwrap_or_default();
            let (add, has) = (missing.join(","), clip(&names.join(", "), SHOWN));
            let hint = format!("add {add} to -o of sacct; the file has: {has}");
            return Err(place
                .clone()
                .column(first)
                .error("this column is missing", hint));
        };
        Ok(Self {
            id,
            submit,
            start,
            end,
            state,
            user: find("User"),
            account: find("Account"),
            qos: find("QOS"),
            partition: find("Partition"),
            limit: find("Timelimit"),
            limit_minutes: find("TimelimitRaw"),
            elapsed: [find("Elapsed"), find("ElapsedRaw")],
            suspended: find("Suspended"),
            nodes: find("AllocNodes").or(find("NNodes")),
            cpus: find("AllocCPUS").or(find("NCPUS")),
            tres,
            gres,
            names,
        })
    }

    /// Columns whose text may be anything, separators included: all that are not read.
    pub(super) fn free(&self) -> impl Iterator<Item = usize> + '_ {
        let optional = [
            self.user,
            self.account,
            self.qos,
            self.partition,
            self.limit,
            self.limit_minutes,
            self.suspended,
            self.nodes,
            self.cpus,
        ];
        let mut read = vec![self.id, self.submit, self.start, self.end, self.state];
        let lists = optional
            .iter()
            .chain(&self.elapsed)
            .chain(&self.tres)
            .chain(&self.gres);
        read.extend(lists.flatten());
        (0..self.names.len()).filter(move |index| !read.contains(index))
    }
}
