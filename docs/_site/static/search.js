// Shows the hits of ranking.js on the search page.
"use strict";

const EXCERPT_LENGTH = 300;

function element(tag, ...children) {
  const created = document.createElement(tag);
  created.append(...children);
  return created;
}

function renderHit({ url, page, heading, passage }, clauses) {
  const link = element("a", page === heading ? page : `${page} › ${heading}`);
  link.href = url;
  const excerpt = element("p");
  for (const piece of passage.slice(0, EXCERPT_LENGTH).split(/([a-z0-9]+)/i)) {
    const [term] = words(piece);
    excerpt.append(clauses.some((clause) => clause.has(term)) ? element("strong", piece) : piece);
  }
  if (passage.length > EXCERPT_LENGTH) excerpt.append("…");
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
