//! The record of what becomes of each key.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use crate::Refusal;

/// What becomes of a setting. If it holds for several partitions or nodes, the last in this order is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// It has no effect, or concerns only Slurm's daemons.
    NotNeeded,
    /// It holds in Berth; the note has any difference.
    Imported,
    /// It is lost, which gives nobody more access.
    NoEquivalent,
    /// A restriction that the admin has given up.
    LossAccepted,
    /// A restriction that Berth cannot enforce.
    KeptClosed,
}

impl Outcome {
    /// With their names.
    pub const ALL: [(&'static str, Self); 5] = [
        ("not_needed", Self::NotNeeded),
        ("imported", Self::Imported),
        ("no_equivalent", Self::NoEquivalent),
        ("loss_accepted", Self::LossAccepted),
        ("kept_closed", Self::KeptClosed),
    ];
}

/// One `Key=Value` of a site's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// `FILE:LINE`.
    pub place: String,
    /// As written.
    pub key: String,
    /// Without quotes.
    pub value: String,
    /// What becomes of it.
    pub outcome: Outcome,
    /// Why, and what to do.
    pub note: String,
    /// What it keeps closed, such as `partition gpu`.
    pub closes: BTreeSet<String>,
}

/// A setting during the import. Lines share the pairs that they inherit.
#[derive(Debug, Default)]
pub(super) struct Pair {
    pub(super) place: String,
    pub(super) key: String,
    pub(super) value: String,
    /// The place where its line ends, which is later if the line is continued.
    pub(super) end: OnceCell<String>,
    notes: RefCell<BTreeSet<(Outcome, String)>>,
    closes: RefCell<BTreeSet<String>>,
}

/// True if `word` is one of those between `|`, in any case.
pub(super) fn is_any(word: &str, alternatives: &str) -> bool {
    (alternatives.split('|')).any(|other| other.eq_ignore_ascii_case(word))
}

impl Pair {
    pub(super) fn is(&self, keys: &str) -> bool {
        is_any(&self.key, keys)
    }

    pub(super) fn mark(&self, outcome: Outcome, note: &str) {
        self.notes.borrow_mut().insert((outcome, note.to_owned()));
    }

    pub(super) fn outcome(&self) -> Outcome {
        (self.notes.borrow().last()).map_or(Outcome::NoEquivalent, |(outcome, _)| *outcome)
    }

    pub(super) fn end_of_line(&self) -> &str {
        self.end.get().unwrap_or(&self.place)
    }

    /// Its value, unless that is a password.
    pub(super) fn shown_value(&self) -> &str {
        match self.key.to_lowercase().ends_with("pass") {
            true => "(hidden)",
            false => &self.value,
        }
    }

    /// Marks it as imported, and returns its value.
    pub(super) fn import(&self) -> &str {
        self.mark(Outcome::Imported, "");
        &self.value
    }

    /// The items of its value, in lower case.
    pub(super) fn words(&self) -> Vec<String> {
        let words = self.value.split(',').map(|word| word.trim().to_lowercase());
        words.filter(|word| !word.is_empty()).collect()
    }

    pub(super) fn error(&self, what: &str) -> Refusal {
        Refusal::new(format!(
            "{}: {}={:.80}: {what}",
            self.place, self.key, self.value
        ))
    }

    pub(super) fn parse<T>(&self, (read, expected): Syntax<T>) -> Result<T, Refusal> {
        read(&self.value).ok_or_else(|| self.error(&format!("expected {expected}")))
    }
}

/// A reader of values, and what it expects.
pub(super) type Syntax<T> = (fn(&str) -> Option<T>, &'static str);

/// The pairs that have not been dealt with yet.
#[derive(Clone, Debug, Default)]
pub(super) struct Pairs(pub(super) Vec<Rc<Pair>>);

/// A line about one thing, which its first pair names.
pub(super) type Record = (Rc<Pair>, Pairs);

impl Pairs {
    /// Removes the pairs with one of these keys, and returns the last.
    pub(super) fn take(&mut self, keys: &str) -> Option<Rc<Pair>> {
        self.0
            .extract_if(.., |pair| pair.is(keys))
            .reduce(|earlier, later| {
                earlier.mark(Outcome::NotNeeded, "a later value replaces it");
                later
            })
    }

    /// Takes a pair, and marks it as imported.
    pub(super) fn import<T>(
        &mut self,
        keys: &str,
        syntax: Syntax<T>,
    ) -> Result<Option<T>, Refusal> {
        let pair = self.take(keys).inspect(|pair| _ = pair.import());
        pair.map(|pair| pair.parse(syntax)).transpose()
    }
}

/// A key of `keys.txt`.
struct Listed {
    scopes: &'static str,
    key: &'static str,
    values: Option<&'static str>,
    outcome: Outcome,
    note: &'static str,
}

pub(super) struct Ledger<'a> {
    pairs: Vec<Rc<Pair>>,
    listed: Vec<Listed>,
    accepted_losses: &'a [String],
}

impl<'a> Ledger<'a> {
    pub(super) fn new(accepted_losses: &'a [String]) -> Self {
        let group = |text: &'static str| {
            let (head, keys) = text.split_once('\n')?;
            let (head, note) = head.split_once(": ")?;
            let (scopes, outcome) = head.split_once(' ')?;
            let (_, outcome) = Outcome::ALL
                .into_iter()
                .find(|(name, _)| *name == outcome)?;
            Some(keys.split_whitespace().map(move |word| {
                let (key, values) = word.split_once('=').unzip();
                Listed {
                    scopes,
                    key: key.unwrap_or(word),
                    values,
                    outcome,
                    note,
                }
            }))
        };
        let groups = include_str!("keys.txt").split("\n\n").filter_map(group);
        Self {
            pairs: Vec::new(),
            listed: groups.flatten().collect(),
            accepted_losses,
        }
    }

    pub(super) fn add(&mut self, place: &str, key: &str, value: &str) -> Rc<Pair> {
        let [place, key, value] = [place, key, value].map(str::to_owned);
        let pair = Rc::new(Pair {
            place,
            key,
            value,
            ..Pair::default()
        });
        self.pairs.push(Rc::clone(&pair));
        pair
    }

    /// Records a restriction that Berth cannot enforce. True if `subject` has to be closed.
    #[must_use]
    pub(super) fn closes(&self, pair: &Pair, subject: &str, why: &str) -> bool {
        self.word_closes(pair, &pair.key, subject, why)
    }

    /// Like [`Self::closes`], for a restriction that `--accept-loss` knows by a word of the value.
    #[must_use]
    pub(super) fn word_closes(&self, pair: &Pair, word: &str, subject: &str, why: &str) -> bool {
        let is_accepted = self
            .accepted_losses
            .iter()
            .any(|loss| loss.eq_ignore_ascii_case(word));
        if is_accepted {
            pair.mark(Outcome::LossAccepted, why);
        } else {
            pair.mark(
                Outcome::KeptClosed,
                &format!("{why}. To open without it: --accept-loss {word}"),
            );
            pair.closes.borrow_mut().insert(subject.to_owned());
        }
        !is_accepted
    }

    /// Looks up the remaining pairs in `keys.txt`. True if `subject` has to be closed.
    #[must_use]
    pub(super) fn rest_closes(&self, mut pairs: Pairs, scope: &str, subject: &str) -> bool {
        let mut is_closed = false;
        while let Some(pair) = pairs
            .0
            .first()
            .cloned()
            .and_then(|first| pairs.take(&first.key))
        {
            let listed = self.listed.iter().find(|listed| {
                pair.key.eq_ignore_ascii_case(listed.key)
                    && is_any(scope, listed.scopes)
                    && listed
                        .values
                        .is_none_or(|values| is_any(&pair.value, values))
            });
            let unknown = (
                Outcome::KeptClosed,
                "Berth does not know this key, which may restrict access",
            );
            match listed.map_or(unknown, |listed| (listed.outcome, listed.note)) {
                (Outcome::KeptClosed, why) => is_closed |= self.closes(&pair, subject, why),
                (outcome, note) => pair.mark(outcome, note),
            }
        }
        is_closed
    }

    pub(super) fn finish(self) -> Result<Vec<Setting>, Refusal> {
        let occurs = |loss: &str| {
            is_any(loss, "wckeys")
                || self
                    .pairs
                    .iter()
                    .any(|pair| pair.is(loss) || pair.words().contains(&loss.to_lowercase()))
        };
        if let Some(loss) = self.accepted_losses.iter().find(|loss| !occurs(loss)) {
            return Err(Refusal::new(format!(
                "--accept-loss {loss}: the files have no such key; a run without it names the keys"
            )));
        }
        let setting = |pair: &Rc<Pair>| {
            let (outcome, notes) = (pair.outcome(), pair.notes.take());
            let notes = notes
                .into_iter()
                .filter(|note| note.0 == outcome && !note.1.is_empty());
            Setting {
                place: pair.place.clone(),
                key: pair.key.clone(),
                value: pair.shown_value().to_owned(),
                outcome,
                note: Vec::from_iter(notes.map(|(_, note)| note)).join("; "),
                closes: pair.closes.take(),
            }
        };
        Ok(self.pairs.iter().map(setting).collect())
    }
}
