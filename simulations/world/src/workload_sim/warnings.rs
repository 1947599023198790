//! Warnings of GPUs, and whether they were right.

/// Milliseconds in an hour, and in a year.
const HOUR_MS: u64 = 3_600_000;
const YEAR_MS: f64 = 365.25 * 24.0 * HOUR_MS as f64;
/// A warning is right if the GPU breaks within two weeks.
const RIGHT_MS: u64 = 14 * 24 * HOUR_MS;

/// What went wrong with GPUs over a run, and what was said before.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Warnings {
    /// What was said of GPUs by their trend, in order of time.
    pub given: Vec<Warning>,
    /// GPUs that broke, in order of time.
    pub broken: Vec<Trouble>,
    /// GPUs that were slow for a while, in order of the beginning.
    pub slow: Vec<Trouble>,
}

/// Something that was said of a GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Warning {
    /// Index of the node in the cluster.
    pub node: usize,
    /// GPU of the node.
    pub gpu: u16,
    /// When.
    pub at_ms: u64,
    /// That it is slower than its peers, and not that it will fail.
    pub is_slow: bool,
}

/// Something that was wrong with a GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trouble {
    /// Index of the node in the cluster.
    pub node: usize,
    /// GPU of the node.
    pub gpu: u16,
    /// When it broke, or got slow.
    pub from_ms: u64,
    /// When it was as it should be again.
    pub until_ms: u64,
}

/// How good warnings were.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Score {
    /// Warnings.
    pub given: usize,
    /// Of them right.
    pub right: usize,
    /// Troubles that there were.
    pub troubles: usize,
    /// Of them warned of.
    pub foreseen: usize,
    /// For each of those the time from the first warning, ascending: to the failure, or since it got slow.
    pub lead_ms: Vec<u64>,
    /// Wrong warnings for each GPU and year.
    pub false_per_gpu_year: f64,
}

impl Warnings {
    /// How good warnings of failures were, on so many GPUs over this time.
    pub fn of_failures(&self, gpus: usize, run_ms: u64) -> Score {
        let is_of = |warning: &Warning, trouble: &Trouble| {
            let since_ms = trouble.from_ms.saturating_sub(RIGHT_MS);
            (since_ms..trouble.from_ms).contains(&warning.at_ms)
        };
        let lead = |warning: &Warning, trouble: &Trouble| trouble.from_ms - warning.at_ms;
        score(&self.about(false), &self.broken, is_of, lead, gpus, run_ms)
    }

    /// How good warnings of slow GPUs were.
    pub fn of_slow(&self, gpus: usize, run_ms: u64) -> Score {
        let is_of = |warning: &Warning, trouble: &Trouble| {
            // Means run after what they are means of.
            (trouble.from_ms..trouble.until_ms + HOUR_MS).contains(&warning.at_ms)
        };
        let lead = |warning: &Warning, trouble: &Trouble| warning.at_ms - trouble.from_ms;
        score(&self.about(true), &self.slow, is_of, lead, gpus, run_ms)
    }

    fn about(&self, slow: bool) -> Vec<Warning> {
        let about = self.given.iter().filter(|warning| warning.is_slow == slow);
        about.copied().collect()
    }
}

fn score(
    given: &[Warning],
    troubles: &[Trouble],
    is_of: impl Fn(&Warning, &Trouble) -> bool,
    lead: impl Fn(&Warning, &Trouble) -> u64,
    gpus: usize,
    run_ms: u64,
) -> Score {
    let is_of = |warning: &Warning, trouble: &Trouble| {
        (warning.node, warning.gpu) == (trouble.node, trouble.gpu) && is_of(warning, trouble)
    };
    let right = (given.iter()).filter(|warning| troubles.iter().any(|t| is_of(warning, t)));
    let right = right.count();
    let first = |trouble: &Trouble| given.iter().find(|warning| is_of(warning, trouble));
    let mut lead_ms: Vec<u64> = (troubles.iter())
        .filter_map(|trouble| Some(lead(first(trouble)?, trouble)))
        .collect();
    lead_ms.sort_unstable();
    let gpu_years = gpus as f64 * run_ms as f64 / YEAR_MS;
    Score {
        given: given.len(),
        right,
        troubles: troubles.len(),
        foreseen: lead_ms.len(),
        lead_ms,
        false_per_gpu_year: (given.len() - right) as f64 / gpu_years.max(f64::MIN_POSITIVE),
    }
}
