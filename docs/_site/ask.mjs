// Prints the first three hits of a built site's search for each line of standard input, without a browser.

import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { runInThisContext } from "node:vm";

const SCRIPTS = ["searchindex.js", "_static/language_data.js", "_static/vocabulary.js", "_static/ranking.js"];

const site = process.argv[2] ?? "target/manual";
const paths = SCRIPTS.map((script) => join(site, script));
if (!paths.every(existsSync)) {
  console.error(`error: ${site} holds no site. hint: make docs && node docs/_site/ask.mjs [SITE] < QUESTIONS`);
  process.exit(2);
}
for (const path of paths) runInThisContext(readFileSync(path, "utf8"), path);

for (const question of readFileSync(0, "utf8").match(/\S.*/g) ?? []) {
  console.log(question);
  for (const { url, passage } of search(parseQuery(question)).slice(0, 3)) {
    console.log(`  ${url}\n      ${passage.replace(/\s+/g, " ").slice(0, 140)}`);
  }
}
