// A job's life on a timeline, and its ranks.

import type { JSX } from "preact";
import type { Cluster } from "../cluster";
import { Card, type Column, Meter, State, Table, tone } from "../parts/basics";
import { changed, link } from "../route";
import type { Job, Task } from "../types";
import { between, count, duration, figure, moment, NONE } from "../words";
import { nodeList } from "./jobs";

const MOST_RANKS = 64;

interface Span {
  name: string;
  from: string;
  to: string | null;
  state: string;
  text: string;
}

export function Attempts({ job }: { job: Job }): JSX.Element {
  const spans: Span[] = job.past_attempts.map((past) => ({
    name: `Attempt ${past.attempt}`,
    from: past.started_at,
    to: past.ended_at,
    state: past.end.kind,
    text: [past.end_text, nodeList(past.nodes)].join(" · "),
  }));
  if (job.current_attempt) {
    const { attempt, started_at, phase } = job.current_attempt;
    spans.push({ name: `Attempt ${attempt}`, from: started_at, to: null, state: phase, text: nodeList(job.nodes) });
  }
  spans.unshift({
    name: "Pending",
    from: job.submitted_at,
    to: job.started_at ?? job.ended_at,
    state: "pending",
    text: "",
  });
  const whole = Math.max(between(job.submitted_at, job.ended_at), 0.001);
  const share = (seconds: number): string => `${Math.max(0, (100 * seconds) / whole)}%`;
  return (
    <Card title="Timeline" tools={<span class="dim">from {moment(job.submitted_at)}</span>}>
      <ol class="timeline">
        {spans.map(({ name, from, to, state, text }) => (
          <li key={name}>
            <span>{name}</span>
            <span class="track">
              <span
                class={tone(state)}
                style={{ marginLeft: share(between(job.submitted_at, from)), width: share(between(from, to)) }}
              />
            </span>
            <span class="dim">{[duration(between(from, to)), text].filter(Boolean).join(" · ")}</span>
          </li>
        ))}
      </ol>
    </Card>
  );
}

export function Ranks({ job, cluster, isOwn }: { job: Job; cluster?: Cluster; isOwn: boolean }): JSX.Element {
  const paces = new Map(job.curves.ranks.map((pace) => [pace.rank, pace]));
  const slow = (task: Task): string => paces.get(task.rank)?.slow ?? "";
  const tasks = (job.current_attempt?.tasks ?? []).toSorted((one, other) => slow(other).length - slow(one).length);
  const use = (task: Task): number | null => {
    const node = cluster?.nodes.find((node) => node.name === task.node);
    const read = task.gpus.flatMap(({ index }) => node?.gpus[index]?.[2] ?? []);
    return read.length ? read.reduce((sum, one) => sum + one) / read.length / 100 : null;
  };
  const columns: Column<Task>[] = [
    { name: "Rank", cell: (task) => task.rank },
    { name: "Node", cell: (task) => <a href={link("nodes", { node: task.node })}>{task.node}</a> },
    { name: "State", cell: (task) => <State state={slow(task) ? "straggler" : task.state} /> },
    { name: "GPUs", kind: "number", cell: (task) => task.gpus.length },
    { name: "GPU utilisation", cell: (task) => <Meter share={use(task)} /> },
    { name: "Step", kind: "number", cell: (task) => paces.get(task.rank)?.step ?? NONE },
    { name: "Step time (s)", kind: "number", cell: (task) => figure(paces.get(task.rank)?.step_seconds ?? undefined) },
    { name: "Straggler cause", kind: "prose", cell: slow },
  ];
  if (isOwn) columns.push({ name: "Action", cell: (task) => <a href={changed({ shell: task.rank })}>Shell</a> });
  const more = tasks.length > MOST_RANKS && (
    <span class="dim">
      {MOST_RANKS} of {count(tasks.length)}, stragglers first
    </span>
  );
  return (
    <Card title="Ranks" tools={more}>
      <Table
        name="Ranks of the attempt"
        columns={columns}
        rows={tasks.slice(0, MOST_RANKS)}
        keyOf={(task) => task.rank}
      />
    </Card>
  );
}
