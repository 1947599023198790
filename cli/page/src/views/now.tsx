// The cluster at this moment: its GPUs, and who waits for them.

import type { JSX } from "preact";
import { useMemo } from "preact/hooks";
import type { Cluster, Node } from "../cluster";
import { Card, Empty, Facts } from "../parts/basics";
import { Filter, Tabs } from "../parts/filters";
import { link, param } from "../route";
import { colourOfName } from "../theme";
import type { Session } from "../types";
import { count, percent } from "../words";
import { JobList } from "./jobs";
import { NodeView } from "./node";
import { IDLE_PERCENT, Tiles } from "./tiles";

const MOST_USERS = 40;
const COLOURS: [string, string][] = [
  ["", "Use"],
  ["memory", "Memory"],
  ["heat", "Temperature"],
  ["user", "User"],
];

function sum(nodes: Node[]): Record<"all" | "held" | "read" | "used" | "idle" | "faulty" | "away", number> {
  const total = { all: 0, held: 0, read: 0, used: 0, idle: 0, faulty: 0, away: 0 };
  for (const node of nodes) {
    total.away += Number(node.state !== "ready");
    for (const [jobs, milligpu, use, , , fault] of node.gpus) {
      total.all += 1;
      total.held += milligpu / 1000;
      total.faulty += Number(fault !== "");
      if (!jobs.length || use === null) continue;
      total.read += 1;
      total.used += use / 100;
      total.idle += Number(use < IDLE_PERCENT);
    }
  }
  return total;
}

function matching(cluster: Cluster, text: string): Node[] {
  const has = (word: string): boolean => word.toLowerCase().includes(text);
  const holds = (id: number): boolean => String(id) === text || (cluster.jobs.get(id)?.some(has) ?? false);
  const is = (node: Node): boolean =>
    [node.name, node.model, node.state].some(has) || node.gpus.some((gpu) => has(gpu[5]) || gpu[0].some(holds));
  return text ? cluster.nodes.filter(is) : cluster.nodes;
}

function Users({ cluster }: { cluster: Cluster }): JSX.Element {
  const jobs = cluster.nodes.flatMap((node) => node.gpus.flatMap((gpu) => gpu[0]));
  const users = [...new Set(jobs.map((id) => cluster.jobs.get(id)?.[1] ?? ""))].sort();
  return (
    <ul class="legend">
      {users.slice(0, MOST_USERS).map((user) => (
        <li key={user}>
          <i style={{ background: colourOfName(user) }} /> {user}
        </li>
      ))}
    </ul>
  );
}

function Legend({ by }: { by: string }): JSX.Element {
  const filled = { memory: "filled as its memory is", heat: "filled up to 100 °C" }[by];
  const warned = { "": "held and idle", heat: "hot" }[by];
  return (
    <ul class="legend">
      <li>
        <i class="busy" /> {filled ?? "allocated, filled as far as it is used"}
      </li>
      {warned && (
        <li>
          <i class="warn" /> {warned}
        </li>
      )}
      <li>
        <i class="bad" /> faulty or lost
      </li>
      <li>
        <i class="free" /> free
      </li>
    </ul>
  );
}

function Gpus({ cluster, session }: { cluster: Cluster; session: Session }): JSX.Element {
  const text = param("find").trim().toLowerCase();
  const nodes = useMemo(() => matching(cluster, text), [cluster.nodes, text]);
  const total = useMemo(() => sum(cluster.nodes), [cluster.nodes]);
  const chosen = param("node");
  const node = cluster.nodes.find((node) => node.name === chosen);
  const tools = (
    <>
      <Filter name="find" label="Node, model, user or job" />
      <Tabs name="by" label="What tiles show" options={COLOURS} />
    </>
  );
  const allocated = (
    <>
      {count(total.held)} <small>of {count(total.all)}</small>
    </>
  );
  return (
    <>
      <Facts
        large
        of={[
          ["GPUs allocated", allocated],
          ["Use of those", percent(total.read ? total.used / total.read : null)],
          ["Held and idle", count(total.idle)],
          ["Running", <a href={link("jobs")}>{count(cluster.running)}</a>],
          ["Waiting", <a href={link("jobs", { state: "waiting" })}>{count(cluster.waiting)}</a>],
          ["Faulty GPUs", count(total.faulty)],
          ["Nodes out", count(total.away)],
        ]}
      />
      <Card title="GPUs" tools={tools}>
        {nodes.length ? (
          <Tiles cluster={cluster} nodes={nodes} />
        ) : (
          <Empty>
            {text ? "No node matches. Clear the filter." : "No node has joined yet. Start berth-agent on one."}
          </Empty>
        )}
        {param("by") === "user" ? <Users cluster={cluster} /> : <Legend by={param("by")} />}
      </Card>
      {node && <NodeView cluster={cluster} node={node} session={session} />}
    </>
  );
}

export function Now({ cluster, session }: { cluster?: Cluster; session: Session }): JSX.Element {
  return (
    <>
      {cluster ? <Gpus cluster={cluster} session={session} /> : <Empty>Loading…</Empty>}
      <JobList title="Queue" state="waiting" session={session} />
    </>
  );
}
