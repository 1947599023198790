//! What `--dependency` says.

use berth_types::When;

use crate::Refusal;
use crate::values::Named;

/// The conditions of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dependencies {
    /// Jobs that come first.
    pub jobs: Vec<(Named, When)>,
    /// One `?` among them makes one enough.
    pub one_of: bool,
    /// The minutes behind `after:ID+`.
    pub delay_ms: u64,
    /// `singleton`.
    pub one_at_a_time: bool,
}

/// With Slurm's words for them.
const KINDS: [(&str, When); 6] = [
    ("after", When::Started),
    ("afterany", When::Any),
    ("afterok", When::Ok),
    ("afternotok", When::Failed),
    ("aftercorr", When::Each),
    ("afterburstbuffer", When::Any),
];

/// Slurm's word.
pub fn kind(when: When) -> &'static str {
    let found = KINDS.into_iter().find(|(_, own)| *own == when);
    found.map_or("", |(word, _)| word)
}

/// `wrong` is the line for a text that Slurm would refuse, too.
///
/// # Errors
/// For such a text, and for delays that differ.
pub fn read(text: &str, wrong: &str) -> Result<Dependencies, Refusal> {
    let wrong = || Refusal::new(wrong);
    let (mut all, mut delays) = (Dependencies::default(), std::collections::BTreeSet::new());
    let items = text.split([',', '?']).map(str::trim);
    for item in items.filter(|item| !item.is_empty() && *item != "0") {
        if item.eq_ignore_ascii_case("singleton") {
            all.one_at_a_time = true;
            continue;
        }
        let (word, jobs) = item.split_once(':').unwrap_or(("afterany", item));
        let known = KINDS.iter().find(|(own, _)| own.eq_ignore_ascii_case(word));
        let when = known.ok_or_else(wrong)?.1;
        for job in jobs.split(':') {
            // As `squeue` prints it.
            let job = job.trim_end_matches("(unfulfilled)");
            let (job, minutes) = job.split_once('+').unwrap_or((job, "0"));
            let minutes: u32 = minutes.parse().map_err(|_| wrong())?;
            delays.extend((when == When::Started).then_some(minutes));
            all.jobs.push((Named::of(job).ok_or_else(wrong)?, when));
        }
    }
    if delays.len() > 1 {
        return Err(Refusal::new(
            "Berth has one delay for a job: give each `after:` the same `+MINUTES`",
        ));
    }
    all.delay_ms = delays
        .first()
        .map_or(0, |minutes| u64::from(*minutes) * 60_000);
    all.one_of = text.contains('?');
    Ok(all)
}
