//! Builds policies from their configured names: `NAME` or `NAME:KEY=VALUE,...`, optionally prefixed with `soft+` or
//! `autoscale+`.

use berth_planner::LearnedState;
use berth_planner::policy::{
    ClusterSnapshot, LearnedStateEntry, Policy, PolicyScope, Proposal, StartEstimates,
};
pub use berth_policy::autoscale::sizes_pools;
use berth_policy::options::{self, PolicyNameError, PolicyOptions, ReadFileFn};
use berth_policy::packing::{BinPacker, LearnedPacking, TypicalWorkload, WorkloadSource};
use berth_policy::{Autoscale, Fifo, Flow, LearnedPolicy};
use rand_chacha::ChaCha8Rng;

use crate::easy::{EasyBackfill, EasyVariant};
use crate::{
    BestFit, BestFitDecreasing, DotProduct, Fgd, Gavel, GpuClustering, GpuPacking, Las, Pollux,
    Qssf, RandomFit, Sia, Sjf, SoftPreemption, Srtf,
};

type PolicyResult = Result<Box<dyn Policy>, PolicyNameError>;
type PolicyFactory = fn(&mut PolicyOptions) -> PolicyResult;

fn boxed(policy: impl Policy + 'static) -> PolicyResult {
    Ok(Box::new(policy))
}

/// All policies by name. The first is the default.
const POLICIES: [(&str, PolicyFactory); 21] = [
    ("fifo", |options| boxed(Fifo::from_options(options)?)),
    ("srtf", |options| boxed(Srtf::from_options(options)?)),
    ("best-fit", |_| boxed(BinPacker::new(BestFit))),
    ("best-fit-decreasing", |_| boxed(BestFitDecreasing)),
    ("dot-product", |_| boxed(BinPacker::new(DotProduct))),
    ("gpu-packing", |_| boxed(BinPacker::new(GpuPacking))),
    ("gpu-clustering", |_| boxed(BinPacker::new(GpuClustering))),
    ("random", |_| boxed(BinPacker::new(RandomFit))),
    ("fgd", |options| {
        boxed(BinPacker::new(Fgd::new(options.workload())))
    }),
    ("learned-packing", |options| {
        boxed(BinPacker::new(LearnedPacking::from_options(options)?))
    }),
    ("easy", |_| boxed(EasyBackfill::new(EasyVariant::Plain))),
    ("easy++", |_| {
        boxed(EasyBackfill::new(EasyVariant::PlusPlus))
    }),
    ("multifactor", |_| {
        boxed(EasyBackfill::new(EasyVariant::Multifactor))
    }),
    ("sjf", |options| boxed(Sjf::from_options(options)?)),
    ("las", |options| boxed(Las::from_options(options)?)),
    ("qssf", |options| boxed(Qssf::from_options(options)?)),
    ("gavel", |options| boxed(Gavel::from_options(options)?)),
    ("pollux", |options| boxed(Pollux::from_options(options)?)),
    ("sia", |options| boxed(Sia::from_options(options)?)),
    ("flow", |options| boxed(Flow::from_options(options)?)),
    ("learned", |options| {
        boxed(LearnedPolicy::from_options(options)?)
    }),
];

/// Builds a wrapper from the inner policy, the full name and the wrapper's settings.
type WrapperFactory = fn(Box<dyn Policy>, &str, &mut PolicyOptions) -> PolicyResult;

/// The wrappers that may precede a policy's name, joined by `+`.
const WRAPPERS: [(&str, WrapperFactory); 2] = [
    ("soft", |inner, name, options| {
        boxed(SoftPreemption::from_options(inner, name, options)?)
    }),
    ("autoscale", |inner, name, options| {
        boxed(Autoscale::from_options(inner, name, options)?)
    }),
];

/// Names of all policies, without settings.
pub const NAMES: [&str; POLICIES.len()] = {
    let mut names = [""; POLICIES.len()];
    let mut index = 0;
    while index < names.len() {
        let (name, _) = POLICIES[index];
        names[index] = name;
        index += 1;
    }
    names
};

/// Builds the policy that `text` names.
///
/// # Errors
/// If the name is unknown, or a setting is invalid or names a file.
pub fn by_name(text: &str) -> Result<Box<dyn Policy>, PolicyNameError> {
    by_name_with_files(text, options::no_files)
}

/// Like [`by_name`], but settings may name files, which `read_file` loads.
pub fn by_name_with_files(
    text: &str,
    read_file: ReadFileFn,
) -> Result<Box<dyn Policy>, PolicyNameError> {
    by_name_with_workload(text, read_file, &TypicalWorkload::default())
}

/// Like [`by_name_with_files`], but supplies the typical workload in advance, to reproduce published results. An empty
/// workload is ignored.
pub fn by_name_with_workload(
    text: &str,
    read_file: ReadFileFn,
    workload: &TypicalWorkload,
) -> Result<Box<dyn Policy>, PolicyNameError> {
    if let Some((wrap, settings, inner_name)) = split_wrapper(text) {
        let (_, mut options) = PolicyOptions::parse(settings)?;
        let inner = by_name_with_workload(inner_name, read_file, workload)?;
        let policy = wrap(inner, text, &mut options)?;
        options.finish()?;
        return Ok(policy);
    }

    let (name, options) = PolicyOptions::parse(text)?;
    let source = WorkloadSource::fixed(workload.clone());
    let mut options = options.with_file_reader(read_file).with_workload(source);
    let Some((_, make)) = POLICIES.iter().find(|(candidate, _)| *candidate == name) else {
        return Err(PolicyNameError::UnknownPolicy {
            name: name.to_owned(),
            nearest: nearest_name(name),
            available: NAMES.join(", "),
        });
    };
    let inner = make(&mut options)?;
    options.finish()?;
    if name == text {
        return Ok(inner);
    }
    let name = text.to_owned();
    boxed(NamedPolicy { name, inner })
}

/// Makes a policy size pools, unless its name says that it does.
pub fn with_autoscaling(policy: Box<dyn Policy>) -> Box<dyn Policy> {
    if sizes_pools(policy.name()) {
        return policy;
    }
    Box::new(Autoscale::new(policy))
}

/// Builds a master's policy. Pools are sized outside `guard`, for whichever policy the rollout lets decide.
pub fn guarded_by_name(
    text: &str,
    guard: impl FnOnce(Box<dyn Policy>) -> Box<dyn Policy>,
) -> Result<Box<dyn Policy>, PolicyNameError> {
    match split_wrapper(text) {
        Some((wrap, settings, inner_name)) if sizes_pools(settings) => {
            let (_, mut options) = PolicyOptions::parse(settings)?;
            let policy = wrap(guard(by_name(inner_name)?), text, &mut options)?;
            options.finish()?;
            Ok(policy)
        }
        _ => Ok(with_autoscaling(guard(by_name(text)?))),
    }
}

/// What a master tries in turn if its policy `text` panics: `fifo` under the same autoscaler, and `fifo` alone in case
/// the autoscaler is at fault.
pub fn emergency_policies(text: &str) -> Result<Vec<Box<dyn Policy>>, PolicyNameError> {
    let fifo = by_name("fifo")?;
    Ok(vec![guarded_by_name(text, |_| fifo)?, by_name("fifo")?])
}

/// Makes a policy report its full name, including its settings.
struct NamedPolicy {
    name: String,
    inner: Box<dyn Policy>,
}

impl Policy for NamedPolicy {
    fn name(&self) -> &str {
        &self.name
    }

    fn set_scope(&mut self, scope: PolicyScope) {
        self.inner.set_scope(scope);
    }

    fn restore_state(&mut self, state: &LearnedState) {
        self.inner.restore_state(state);
    }

    fn export_state(&mut self, updates: &mut Vec<LearnedStateEntry>) -> bool {
        self.inner.export_state(updates)
    }

    fn estimate_starts(&mut self, view: &ClusterSnapshot) -> Option<StartEstimates> {
        self.inner.estimate_starts(view)
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        self.inner.propose(view, rng)
    }
}

/// Splits `soft+NAME` or `soft:KEY=VALUE,...+NAME` into the wrapper's factory, its text and the inner name.
fn split_wrapper(text: &str) -> Option<(WrapperFactory, &str, &str)> {
    let (outer, inner) = text.split_once('+')?;
    let name = outer.split(':').next().unwrap_or(outer);
    let (_, wrap) = WRAPPERS.iter().find(|(candidate, _)| *candidate == name)?;
    Some((*wrap, outer, inner))
}

fn nearest_name(name: &str) -> &'static str {
    let name = name.to_lowercase();
    let distance = |candidate: &&str| strsim::damerau_levenshtein(candidate, &name);
    NAMES.into_iter().min_by_key(distance).unwrap_or("fifo")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_reports_name_it_was_built_from() {
        let with_settings = ["fifo:backfill=none", "soft:price=9+las:queues=5"];
        for name in NAMES.into_iter().chain(with_settings) {
            assert_eq!(by_name(name).unwrap().name(), name);
        }
        for name in NAMES {
            for wrapper in ["soft", "autoscale", "autoscale:idle=0+soft"] {
                let full_name = format!("{wrapper}+{name}");
                assert_eq!(by_name(&full_name).unwrap().name(), full_name);
            }
        }
    }

    #[test]
    fn autoscale_wrapper_is_detected_in_name() {
        for (name, sizes) in [
            ("fifo", false),
            ("soft+las:queues=5", false),
            ("autoscale+fifo", true),
            ("soft:price=9+autoscale:idle=0+las", true),
        ] {
            assert_eq!(sizes_pools(name), sizes, "{name}");
        }
    }

    #[test]
    fn unknown_name_suggests_nearest_one() {
        for (input, expected) in [("best_fit", "best-fit"), ("FIFO", "fifo"), ("strf", "srtf")] {
            let error = by_name(input).err().expect("there is no such policy");
            let PolicyNameError::UnknownPolicy { name, nearest, .. } = error else {
                panic!("{error}")
            };
            assert_eq!((name.as_str(), nearest), (input, expected));
        }
    }

    #[test]
    fn invalid_settings_give_helpful_errors() {
        // The name, and part of its error message if it is invalid.
        for (input, expected) in [
            ("fifo:backfill=none", None),
            ("las:queues=3250/7200,starvation=8", None),
            ("soft:min_run=60+las:queues=100", None),
            ("fifo:backfil=none", Some("did you mean `backfill`?")),
            ("fifo:backfill=no", Some("one of easy, greedy, none")),
            ("las:queues=7200/3250", Some("ascending numbers")),
            ("las:starvation=-1", Some("a number from 0")),
            ("best-fit:x=1", Some("it has none")),
            ("fifo:strict", Some("is not a setting")),
            ("learned:artifact=x", Some("files are not read here")),
            ("fifo:backfill=none,backfill=easy", Some("is not a setting")),
            ("soft:min_run=60+lass", Some("did you mean `las`?")),
        ] {
            let message = by_name(input).err().map(|error| error.to_string());
            match (&message, expected) {
                (None, None) => {}
                (Some(message), Some(expected)) => {
                    assert!(message.contains(expected), "{input}: {message}")
                }
                _ => panic!("{input}: {message:?}"),
            }
        }
    }
}
