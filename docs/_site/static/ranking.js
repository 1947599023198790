// Ranks the manual's sections for a question. `SECTIONS` comes from search_index.py, and `Stemmer` from Sphinx.
//
// A section's score is the sum of BM25F over all its fields, of its best title and of its best passage. The passage
// rewards words that stand close together, and finds the one row of a long table that is the answer. Titles are the
// heading, its aliases and the section's entries in queries.txt.
"use strict";

const MAX_HITS = 20;
const MIN_CANDIDATES = 60;
// Sections times clauses. A short query affords more candidates, and needs them, as many sections match it equally.
const SCORING_BUDGET = 900;
const SYNONYM_WEIGHT = 0.7;
const PHRASE_WEIGHT = 0.3;
const TITLE_WEIGHT = 1.8;
const PASSAGE_WEIGHT = 0.4;
// What a word counts in BM25F, where one in the text counts 1.
const TITLE_COUNT = 3;
const PAGE_COUNT = 1;
// BM25's k1 and b.
const SATURATION = 1.6;
const LENGTH_PENALTY = 0.5;
// A very rare word in a question is more often a turn of phrase than its subject.
const MAX_RARITY = 4.5;
// Common words such as `job` and `not` are all that some questions have.
const MIN_RARITY = 1;

const stemmer = new Stemmer();
const stems = new Map(Object.entries(IRREGULAR_STEMS));

function stem(word) {
  // The stemmer knows only American spelling.
  if (!stems.has(word)) stems.set(word, stemmer.stemWord(word.replace(/(?<=...)is(e[sd]?|ing|ations?)$/, "iz$1")));
  return stems.get(word);
}

function words(text) {
  const plain = text
    .toLowerCase()
    .replace(/\b(\w+n['’]t|cannot|unable|never|no)\b/g, "not")
    .replace(/\blog(ging)? (in|on)(to)?\b/g, "login")
    .replace(/\bget(ting)? started\b/g, "tutorial");
  return (plain.match(/[a-z0-9]+/g) ?? []).filter((word) => !STOP_WORDS.has(word)).map(stem);
}

/** Pairs of neighbours, by which `time limit` and `max_restarts` beat their scattered words. */
function phrases(terms) {
  return terms.slice(1).map((term, index) => `${terms[index]} ${term}`);
}

function addCounts(counts, terms, amount) {
  for (const term of terms) counts.set(term, (counts.get(term) ?? 0) + amount);
  return counts;
}

function lengthFactor(length, usualLength) {
  return 1 / (1 - LENGTH_PENALTY + (LENGTH_PENALTY * length) / usualLength);
}

function indexField(text) {
  const single = words(text);
  const terms = [...single, ...phrases(single)];
  return { text, words: single, terms, counts: addCounts(new Map(), terms, lengthFactor(single.length, 20)) };
}

function indexSection(section) {
  const titles = [section.heading, ...section.aliases, ...section.queries].map(indexField);
  const passages = section.passages.map(indexField);
  const body = passages.flatMap((passage) => passage.terms);
  const counts = addCounts(new Map(), body, lengthFactor(body.length, 240));
  addCounts(counts, new Set(titles.flatMap((title) => title.terms)), TITLE_COUNT);
  addCounts(counts, words(section.page), PAGE_COUNT);
  return { ...section, titles, passages, counts };
}

const sections = SECTIONS.filter((section) => section.passages.length > 0).map(indexSection);
const synonymGroups = SYNONYMS.split(",").map((group) => group.match(/\S+/g).map((entry) => words(entry).join(" ")));

const sectionCounts = new Map();
for (const section of sections) addCounts(sectionCounts, section.counts.keys(), 1);

function sectionCount(term) {
  return sectionCounts.get(term) ?? 0;
}

function rarity(term) {
  if (WEAK_WORDS.has(term)) return MIN_RARITY;
  const inverseFrequency = Math.log(sections.length / (sectionCount(term) + 0.5));
  return Math.min(MAX_RARITY, Math.max(MIN_RARITY, inverseFrequency));
}

function synonyms(term) {
  return [term, ...synonymGroups.filter((group) => group.includes(term)).flat()];
}

function completions(term) {
  // The stemmer has turned a final y into i.
  const prefix = term.replace(/i$/, "");
  return [...stems.keys()].filter((word) => word.startsWith(prefix)).map(stem);
}

/** Splits a name that the manual lacks, such as `HealthCheckProgram`, into its words. */
function splitUnknownName(name) {
  const term = stem(name.toLowerCase());
  if (sectionCount(term) > 0 || synonyms(term).length > 1) return name;
  return name.replace(/(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z]{2})|(?<=[A-Za-z]{3})(?=\d)/g, " ");
}

function queryWords(query) {
  // Elsewhere than at the start of a question, `why` is the command.
  const question = query.replace(/^\s*why\s+(?=\S)/i, "");
  const subject = question.replace(PRODUCT_NAMES, "");
  // In a query as short as `Kueue quota`, the name is part of the subject.
  return words((words(subject).length > 1 ? subject : question).replace(/[a-z0-9]+/gi, splitUnknownName));
}

/** Returns a clause for each word and phrase, with the weight of each term that satisfies it. */
function parseQuery(query) {
  const terms = queryWords(query);
  const clauses = [];
  for (const term of new Set(terms)) {
    const alternatives = synonyms(term);
    if (alternatives.length === 1 && sectionCount(term) === 0) alternatives.push(...completions(term));
    for (const phrase of phrases(terms)) {
      if (phrase.split(" ").includes(term)) alternatives.push(...synonyms(phrase));
    }
    const weight = rarity(term);
    const clause = new Map(alternatives.map((other) => [other, SYNONYM_WEIGHT * Math.min(weight, rarity(other))]));
    clauses.push(clause.set(term, weight));
  }
  for (const phrase of new Set(phrases(terms))) {
    const [first, second] = phrase.split(" ");
    // Not the phrase's own rarity, because two common words are often neighbours by chance.
    const weight = PHRASE_WEIGHT * Math.max(rarity(first), rarity(second));
    const alternatives = synonyms(first).flatMap((left) => synonyms(second).map((right) => `${left} ${right}`));
    const clause = new Map(alternatives.map((other) => [other, SYNONYM_WEIGHT * weight]));
    clauses.push(clause.set(phrase, weight));
  }
  return clauses.map((clause) => new Map([...clause].filter(([term]) => sectionCount(term) > 0)));
}

function bm25(counts, clauses) {
  let score = 0;
  for (const clause of clauses) {
    let best = 0;
    for (const [term, weight] of clause) {
      const count = counts.get(term) ?? 0;
      best = Math.max(best, (weight * count) / (count + SATURATION));
    }
    score += best;
  }
  return score;
}

function totalRarity(terms) {
  return [...new Set(terms)].reduce((sum, term) => sum + rarity(term), 0);
}

/** A title counts by the share of its words that were asked for, since the others make it another subject. */
function scoreTitle(title, clauses) {
  const matches = title.terms.filter((term) => clauses.some((clause) => clause.has(term)));
  if (matches.length === 0) return 0;
  const covered = matches.flatMap((term) => term.split(" "));
  return (bm25(title.counts, clauses) * totalRarity(covered)) / totalRarity(title.words);
}

/** The best sections by BM25F alone, since scoring every title and passage of the manual is slow. */
function candidates(clauses) {
  return sections
    .map((section) => ({ section, whole: bm25(section.counts, clauses) }))
    .filter(({ whole }) => whole > 0)
    .sort((a, b) => b.section.weight * b.whole - a.section.weight * a.whole)
    .slice(0, Math.max(MIN_CANDIDATES, SCORING_BUDGET / clauses.length));
}

function search(clauses) {
  const hits = [];
  for (const { section, whole } of candidates(clauses)) {
    const bestTitle = Math.max(...section.titles.map((title) => scoreTitle(title, clauses)));
    const scores = section.passages.map((passage) => bm25(passage.counts, clauses));
    const bestPassage = Math.max(...scores);
    const score = section.weight * (whole + TITLE_WEIGHT * bestTitle + PASSAGE_WEIGHT * bestPassage);
    hits.push({ ...section, passage: section.passages[scores.indexOf(bestPassage)].text, score });
  }
  return hits.sort((a, b) => b.score - a.score).slice(0, MAX_HITS);
}
