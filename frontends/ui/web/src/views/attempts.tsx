// A job's life on a timeline, and its ranks.

import type { JSX } from "preact";
import type { Cluster } from "../cluster";
import { Card, type Column, Meter, Said, State, Table, tone } from "../parts/basics";
import { changed, link } from "../route";
import type { Job, RankTimes, Task } from "../types";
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

/** A process that has reported, or a task that has none. */
interface RankRow {
  task: Task;
  times?: RankTimes;
}

function rankRows(job: Job): RankRow[] {
  const byTask = new Map<number, RankTimes[]>();
  for (const times of job.curves.ranks) byTask.set(times.task, [...(byTask.get(times.task) ?? []), times]);
  const rows = (job.current_attempt?.tasks ?? []).flatMap(
    (task): RankRow[] => byTask.get(task.rank)?.map((times) => ({ task, times })) ?? [{ task }],
  );
  return rows.toSorted((one, other) => Number(!one.times?.slow) - Number(!other.times?.slow));
}

export function Ranks({ job, cluster, isOwn }: { job: Job; cluster?: Cluster; isOwn: boolean }): JSX.Element {
  const rows = rankRows(job);
  const gpus = ({ task, times }: RankRow): number[] =>
    times?.gpu == null ? task.gpus.map(({ index }) => index) : [times.gpu];
  const use = (row: RankRow): number | null => {
    const node = cluster?.nodes.find((node) => node.name === row.task.node);
    const read = gpus(row).flatMap((index) => node?.gpus[index]?.[2] ?? []);
    return read.length ? read.reduce((sum, one) => sum + one) / read.length / 100 : null;
  };
  const part = (name: string, key: "compute_seconds" | "input_seconds" | "wait_seconds"): Column<RankRow> => ({
    name,
    cell: ({ times }) => {
      const whole = (times?.compute_seconds ?? 0) + (times?.input_seconds ?? 0) + (times?.wait_seconds ?? 0);
      return <Meter share={whole ? (times?.[key] ?? 0) / whole : null} warns={key === `${times?.slow}_seconds`} />;
    },
  });
  const isTimed = rows.some(({ times }) => times?.compute_seconds != null);
  const parts = [part("Compute", "compute_seconds"), part("Input", "input_seconds"), part("Waiting", "wait_seconds")];
  const columns: Column<RankRow>[] = [
    { name: "Rank", cell: ({ task, times }) => times?.rank ?? task.rank },
    { name: "Node", cell: ({ task }) => <a href={link("nodes", { node: task.node })}>{task.node}</a> },
    { name: "State", cell: ({ task, times }) => <State state={times?.slow ? "straggler" : task.state} /> },
    { name: "GPU", cell: (row) => gpus(row).join(", ") || NONE },
    { name: "GPU utilisation", cell: (row) => <Meter share={use(row)} /> },
    { name: "Step", kind: "number", cell: ({ times }) => times?.step ?? NONE },
    { name: "Step time (s)", kind: "number", cell: ({ times }) => figure(times?.step_seconds ?? undefined) },
    ...(isTimed ? parts : []),
    { name: "Straggler cause", kind: "prose", cell: ({ times }) => times?.slow },
  ];
  if (isOwn) columns.push({ name: "Action", cell: ({ task }) => <a href={changed({ shell: task.rank })}>Shell</a> });
  const more = rows.length > MOST_RANKS && (
    <span class="dim">
      {MOST_RANKS} of {count(rows.length)}, stragglers first
    </span>
  );
  const unobserved = job.curves.unobserved_reason;
  return (
    <Card title="Ranks" tools={more}>
      {job.curves.disabled_hooks.map((hook) => (
        <p class="dim" key={hook}>
          A Python hook is off: {hook}
        </p>
      ))}
      {unobserved && (
        <p class="dim">
          Berth cannot find stragglers in this job: <Said text={unobserved} />
        </p>
      )}
      <Table
        name="Ranks of the attempt"
        columns={columns}
        rows={rows.slice(0, MOST_RANKS)}
        keyOf={({ task, times }) => `${task.rank} ${times?.rank}`}
      />
    </Card>
  );
}
