// Ranks the manual's sections by BM25. `SECTIONS` comes from search_index.py, and `Stemmer` from Sphinx.
"use strict";

const MAX_HITS = 20;
const EXCERPT_LENGTH = 300;
const SYNONYM_WEIGHT = 0.7;
const PHRASE_WEIGHT = 0.5;
// A very rare word in a question is more often a turn of phrase than its subject.
const MAX_RARITY = 3.5;
// The best passage counts by itself, because one row of a long table is often the whole answer.
const FIELD_WEIGHTS = { page: 0.3, heading: 0.7, body: 1, passage: 0.8 };

const STOP_WORDS = new Set(
  `a about am an and any anyone are as at be been being but by can could did do does e for from g get getting happen
  happens has have how i if in into is it its know like look make me mean my need of on or our possible s should so some
  t than that the their them then there these they this to use used using want was way we what when where which who will
  with would you your`.split(/\s+/),
);

// Words that readers, or other schedulers, use for the same thing.
const SYNONYMS = `master controller slurmctld head, agent slurmd, node machine host, queue partition, team account project,
  tenancy tenant team, job workload experiment, pending queued waiting stuck, cancel kill stop terminate abort,
  remove delete decommission, crash failure fail die lost, preempt preemption evict, pause suspend, resize size scale,
  change modify update edit, raise increase extend, move relocate replace migrate, secret credential password,
  log output stdout stderr, memory ram oom, cpu core, container docker singularity apptainer, email mail notification,
  estimated predicted expected, multiple several many, show see view display check, status state, directory folder,
  copy transfer upload sync, retry restart rerun resubmit, dashboard ui, licence license, temporary scratch tmp,
  admit start, request specify select choose, finished completed ended, priority prioritise, walltime time,
  package library software module, model type`;

const stemmer = new Stemmer();
const stems = new Map();

function stem(word) {
  if (!stems.has(word)) {
    // The stemmer knows American spelling, and takes `gpus` for a singular.
    const regular = word.replace(/(?<=...)is(e[sd]?|ing|ations?)$/, "iz$1").replace(/pus$/, "pu");
    stems.set(word, stemmer.stemWord(regular));
  }
  return stems.get(word);
}

function words(text) {
  const plain = text.toLowerCase().replace(/(can|won|n)['’]t\b/g, " not");
  return (plain.match(/[a-z0-9]+/g) ?? []).filter((word) => !STOP_WORDS.has(word)).map(stem);
}

/** Pairs of neighbours, by which `time limit` and `max_restarts` beat their scattered words. */
function phrases(terms) {
  return terms.slice(1).map((term, index) => `${terms[index]} ${term}`);
}

function indexField(text, usualLength) {
  const terms = words(text);
  const counts = new Map();
  for (const term of [...terms, ...phrases(terms)]) counts.set(term, (counts.get(term) ?? 0) + 1);
  return { text, counts, saturation: 0.6 + (0.6 * terms.length) / usualLength };
}

const sections = SECTIONS.map((section) => ({
  ...section,
  page: indexField(section.page, 3),
  heading: indexField(section.heading, 3),
  body: indexField([section.heading, ...section.passages].join(" "), 120),
  passages: section.passages.map((text) => indexField(text, 20)),
}));

function rarity(term) {
  const count = sections.filter((section) => section.body.counts.has(term)).length;
  return Math.min(MAX_RARITY, Math.log(1 + (sections.length - count + 0.5) / (count + 0.5)));
}

function synonyms(term) {
  const groups = SYNONYMS.split(",").map(words);
  return [term, ...groups.filter((group) => group.includes(term)).flat()];
}

/** Returns a clause for each word and phrase, with the weight of each term that satisfies it. */
function parseQuery(query) {
  // Elsewhere than at the start of a question, `why` is the command.
  const terms = words(query.replace(/^\s*why\s+(?=\S)/i, ""));
  const clauses = [];
  for (const term of new Set(terms)) {
    const alternatives = synonyms(term);
    if (!sections.some((section) => section.body.counts.has(term))) {
      // It may be the beginning of a word. The stemmer has turned a final y into i.
      const prefix = term.replace(/i$/, "");
      for (const [word, wordStem] of stems) if (word.startsWith(prefix)) alternatives.push(wordStem);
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
  return clauses;
}

function scoreField(field, clauses) {
  let score = 0;
  for (const clause of clauses) {
    let best = 0;
    for (const [term, weight] of clause) {
      const count = field.counts.get(term) ?? 0;
      best = Math.max(best, (weight * count) / (count + field.saturation));
    }
    score += best;
  }
  return score;
}

function search(clauses) {
  const hits = [];
  for (const section of sections) {
    const scores = section.passages.map((passage) => scoreField(passage, clauses));
    const passage = section.passages[scores.indexOf(Math.max(...scores))];
    if (!passage) continue;
    const hit = { ...section, passage, score: 0 };
    for (const [name, weight] of Object.entries(FIELD_WEIGHTS)) {
      hit.score += section.weight * weight * scoreField(hit[name], clauses);
    }
    if (hit.score > 0) hits.push(hit);
  }
  return hits.sort((a, b) => b.score - a.score).slice(0, MAX_HITS);
}

function element(tag, ...children) {
  const created = document.createElement(tag);
  created.append(...children);
  return created;
}

function renderHit({ url, page, heading, passage }, clauses) {
  const link = element("a", page.text === heading.text ? page.text : `${page.text} › ${heading.text}`);
  link.href = url;
  const excerpt = element("p");
  for (const piece of passage.text.slice(0, EXCERPT_LENGTH).split(/([a-z0-9]+)/i)) {
    const [term] = words(piece);
    excerpt.append(clauses.some((clause) => clause.has(term)) ? element("strong", piece) : piece);
  }
  if (passage.text.length > EXCERPT_LENGTH) excerpt.append("…");
  return element("li", link, excerpt);
}

function showResults(query) {
  const clauses = parseQuery(query);
  const hits = search(clauses);
  document.querySelector("input[name=q]").value = query;
  document.querySelector("ul.search").append(...hits.map((hit) => renderHit(hit, clauses)));
  const outcome = hits.length > 0 ? `The best matches for “${query}”:` : `Nothing matches “${query}”.`;
  document.querySelector("#search-status").textContent = query ? outcome : "Type words or a question into the box.";
}

showResults(new URLSearchParams(location.search).get("q") ?? "");
