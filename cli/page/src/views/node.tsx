// The GPUs of one node.

import type { JSX } from "preact";
import type { Cluster, Gpu, Node } from "../cluster";
import { Action } from "../parts/action";
import { Card, type Column, JobLink, Meter, State, Table } from "../parts/basics";
import { changed, link } from "../route";
import type { Session } from "../types";
import { NONE, percent } from "../words";

export interface Placed {
  node: Node;
  index: number;
  gpu: Gpu;
}

export const READINGS: Column<Placed>[] = [
  { name: "Used", cell: ({ gpu }) => <Meter share={gpu[2] === null ? null : gpu[2] / 100} /> },
  { name: "Memory", kind: "number", cell: ({ gpu }) => (gpu[3] === null ? NONE : `${gpu[3]}%`) },
  { name: "Temperature", kind: "number", cell: ({ gpu }) => (gpu[4] === null ? NONE : `${gpu[4]} °C`) },
  { name: "Fault", cell: ({ gpu }) => gpu[5] && <span class="state bad">{gpu[5]}</span> },
];

export function NodeView({ cluster, node, session }: { cluster: Cluster; node: Node; session: Session }): JSX.Element {
  const { name, state } = node;
  const [verb, path, question] =
    state === "ready" || state === "lost"
      ? ["Drain", "nodes/drain", `${name} takes no new work. What runs there may finish.`]
      : ["Undrain", "nodes/undrain", `${name} takes work again.`];
  const tools = (
    <>
      <State state={state} />
      <span class="dim grow">
        {[node.model, node.simulated && "simulated", node.reason].filter(Boolean).join(" · ")}
      </span>
      <a href={link("history", { node: name })}>History</a>
      <a href={changed({ node: "" })}>Close</a>
      {session.role === "admin" && <Action name={verb} path={path} question={question} values={{ name }} />}
    </>
  );
  const columns: Column<Placed>[] = [
    { name: "GPU", cell: ({ index }) => index },
    {
      name: "Job",
      cell: ({ gpu }) => gpu[0].map((id) => <JobLink key={id} id={id} name={cluster.jobs.get(id)?.[0]} />),
    },
    { name: "User", cell: ({ gpu }) => gpu[0].map((id) => cluster.jobs.get(id)?.[1]).join(", ") },
    { name: "Allocated", kind: "number", cell: ({ gpu }) => percent(gpu[1] / 1000) },
    ...READINGS,
  ];
  return (
    <Card title={name} tools={tools}>
      <Table
        name="GPUs of the node"
        columns={columns}
        rows={node.gpus.map((gpu, index) => ({ node, index, gpu }))}
        keyOf={(row) => row.index}
      />
    </Card>
  );
}
