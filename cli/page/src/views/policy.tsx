// The learned policy: what it knows, its weights and their tests, and one decision.

import type { JSX } from "preact";
import { SLOW_MS, useLive } from "../live";
import { Action } from "../parts/action";
import { Card, Empty, Facts, JobLink, Pending, Said, State, Table } from "../parts/basics";
import { Filter } from "../parts/filters";
import { param } from "../route";
import type { Session, Summary } from "../types";
import { ago, count, figure } from "../words";

interface Stage {
  mode: string;
  artifact: string;
}

interface Rollout extends Stage {
  policy: string;
  since: string | null;
  user: string;
  reason: string;
  before: Stage | null;
  candidate: (Stage & { since: string }) | null;
  notes: Record<string, number>;
  decisions: number;
  fallbacks: Record<string, number>;
  artifacts: { version: string; decides: boolean; recipe: string; results: string }[];
}

interface Explanation {
  job: string;
  decided: string;
  learned: string;
  configured: string;
  learned_counted: boolean;
  features: { name: string; value: number; moved: number }[];
}

/** A card's text, whose tables are Markdown. */
function Results({ name, text }: { name: string; text: string }): JSX.Element {
  const block = (lines: string, at: number): JSX.Element => {
    const [head = [], , ...rows] = lines.split("\n").map((line) => line.split("|").slice(1, -1));
    if (!lines.startsWith("|")) return <p key={at}>{lines}</p>;
    const columns = head.map((name, index) => ({
      name: name.trim() || "of",
      cell: (row: string[]) => <Said text={row[index] ?? ""} />,
    }));
    return <Table key={at} name={`Test ${at} of ${name}`} columns={columns} rows={rows} keyOf={(row) => row.join()} />;
  };
  return <>{text.trim().split("\n\n").map(block)}</>;
}

function Decision(): JSX.Element {
  const chosen = param("job").trim();
  const running = useLive<{ jobs: Summary[] }>(chosen ? undefined : "jobs?state=running", 60_000);
  const id = chosen || running.data?.jobs[0]?.id;
  const live = useLive<Explanation>(id && `jobs/${encodeURIComponent(id)}/explanation`, SLOW_MS);
  const made = live.data;
  const most = Math.max(1e-9, ...(made?.features ?? []).map(({ moved }) => Math.abs(moved)));
  const moved = (by: number): JSX.Element => (
    <span class="meter">
      <span class="track">
        <span class={by < 0 ? "warn" : "busy"} style={{ width: `${(100 * Math.abs(by)) / most}%` }} />
      </span>
      {by.toFixed(3)}
    </span>
  );
  return (
    <Card title="A decision, explained" tools={<Filter name="job" label="Job id" />}>
      {!id ? <Empty>Name a job that runs or waits.</Empty> : !made && <Pending live={live} />}
      {made && (
        <Facts
          of={[
            ["Job", <JobLink id={made.job} name={`decided ${ago(made.decided)}`} />],
            ["Learned policy", made.learned],
            ["Configured one", made.configured],
            ["What counted", made.learned_counted ? "the learned policy's word" : "the configured policy's word"],
          ]}
        />
      )}
      {made && made.features.length > 0 && (
        <Table
          name="Features"
          rows={made.features}
          keyOf={({ name }) => name}
          columns={[
            { name: "Feature", cell: ({ name }) => name },
            { name: "Value", kind: "number", cell: ({ value }) => figure(value) },
            { name: "Moved the score by", cell: (feature) => moved(feature.moved) },
          ]}
        />
      )}
    </Card>
  );
}

export function Policy({ session }: { session: Session }): JSX.Element {
  const live = useLive<Rollout>("policy");
  if (!live.data) return <Pending live={live} />;
  const [{ mode, before, candidate, ...rollout }, isAdmin] = [live.data, session.role === "admin"];
  const listed = (all: Record<string, number>, word: string): string =>
    Object.entries(all)
      .map(([what, number]) => `${count(number)} ${word} ${what}`)
      .join(", ");
  const tools = (
    <>
      <State state={mode} />
      <span class="grow" />
      {isAdmin && mode !== "live" && (
        <Action name="Go live" path="policy/live" question="The learned policy decides for all jobs." />
      )}
      {isAdmin && mode !== "shadow" && (
        <Action name="Shadow" path="policy/shadow" question="The learned policy's decisions are only counted." />
      )}
      {isAdmin && before && (
        <Action name="Roll back" path="policy/rollback" question={`Back to ${before.mode} with ${before.artifact}.`} />
      )}
    </>
  );
  return (
    <>
      <Card title="Policy" tools={tools}>
        <Facts
          of={[
            ["Configured", rollout.policy],
            ["Weights", rollout.artifact],
            [
              "Last change",
              rollout.since && [ago(rollout.since), rollout.user, rollout.reason].filter(Boolean).join(" · "),
            ],
            ["Its notes", listed(rollout.notes, "on") || "nothing yet; it learns from each job that ends"],
            ["Decisions", `${count(rollout.decisions)} since the last change`],
            ["Fell back", listed(rollout.fallbacks, "for")],
            [
              "Candidate",
              candidate ? (
                `${candidate.artifact}, in ${candidate.mode} since ${ago(candidate.since)}`
              ) : (
                <Said text="none; `berth policy train` makes one from this cluster's history" />
              ),
            ],
          ]}
        />
      </Card>
      <div class="pair">
        <Card title="Weights and their tests">
          {rollout.artifacts.map(({ version, decides, recipe, results }) => (
            <article key={version}>
              <div class="bar">
                <h3>{version}</h3>
                {decides && <span class="state busy">in use</span>}
                {isAdmin && !decides && (
                  <Action
                    name="Promote"
                    path="policy/promote"
                    values={{ artifact: version }}
                    question={`The learned policy uses ${version}.`}
                  />
                )}
              </div>
              <code>{recipe}</code>
              <Results name={version} text={results} />
            </article>
          ))}
        </Card>
        <Decision />
      </div>
    </>
  );
}
