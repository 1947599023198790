// What the page reads of the JSON of `berth`.

export interface Session {
  name: string;
  role: "admin" | "submitter" | "viewer";
}

/** GPU-seconds on GPUs that were not shared. */
export interface GpuTime {
  busy_seconds: number;
  underused_seconds: number;
  idle_seconds: number;
  /** The parts during which a job waited for such GPUs. */
  contended_underused_seconds: number;
  contended_idle_seconds: number;
}

/** Users, teams and jobs with the most unused GPU time come first. */
export interface GpuUse {
  users: { user: string; gpu_time: GpuTime }[];
  teams: { team: string; gpu_time: GpuTime }[];
  jobs: { job: string; queue: string; user: string; gpu_time: GpuTime }[];
  suggestions: { queue: string; setting: "reclaim_idle" | "share_gpus"; freed_gpu_seconds: number; command: string }[];
}

export interface Usage {
  gpu_time: GpuTime | null;
  gpu_utilisation: number | null;
  gpu_memory_peak_bytes: number | null;
  gpu_memory_total_bytes: number | null;
  gpu_energy_joules: number | null;
}

export interface Service {
  ready: number;
  wanted: number;
  urls: string[];
  models: string[];
  traffic: { held: number; missed: number; requests: number; seconds: number } | null;
  replicas: { id: string; node: string | null; open: number; state: string; reason_text: string }[];
}

export interface Summary {
  id: string;
  name: string;
  user: string;
  queue: string;
  priority: number;
  state: string;
  reason: string;
  reason_text: string;
  submitted_at: string;
  started_at: string | null;
  ended_at: string | null;
  expected_start_at: string | null;
  gpus: number;
  workers: number;
  restarts: number;
  nodes: string[];
  step: number | null;
  usage: Usage | null;
  /** `null` stands for what is not finite. */
  figures: Record<string, number | null>;
  workflow: string;
  array?: string;
  index?: number;
  parameters?: Record<string, string>;
  elements?: Record<string, number>;
  service?: Service;
  replica_of?: string;
}

export interface Curve {
  steps: number[];
  values: (number | null)[];
}

/** One process of a training. A task may run several. */
export interface RankTimes {
  rank: number;
  task: number;
  gpu: number | null;
  step: number | null;
  step_seconds: number | null;
  compute_seconds: number | null;
  input_seconds: number | null;
  wait_seconds: number | null;
  slow: string;
}

export interface Curves {
  figures: Record<string, Curve>;
  gpu_use: Curve | null;
  ranks: RankTimes[];
  unobserved_reason: string | null;
  disabled_hooks: string[];
  minutes: { at: string; requests: number; missed: number; ready: number; forecast: number | null }[];
}

export interface Ledger {
  gpu_seconds: Record<string, number>;
  held_gpu_seconds: number;
}

export interface Health {
  stage: string;
  /** Both newest first. */
  evidence: { at: string; text: string }[];
  history: { at: string; text: string }[];
}

export interface NodeDetails {
  name: string;
  address: string;
  rack: string;
  labels: Record<string, string>;
  agent_version: string;
  connected: boolean;
  health: Health;
  gpus: { health: Health; readings: { driver_index?: number } | null }[];
  cpus: number;
  cpus_used: number;
  memory_bytes: number;
  memory_used_bytes: number;
  jobs: string[];
}

export interface Queue {
  state: string;
  groups: string[];
  name: string;
  quota_gpus: number;
  limit_gpus: number | null;
  weight: number;
  gpus_used: number;
  gpus_borrowed: number;
  pending: number;
  fair_share: number;
  time_limit_seconds: number | null;
  idle_limit_seconds: number | null;
  reclaim_idle_seconds: number | null;
  share_gpus: "off" | "user" | "all";
  /** `null` stands for the cluster's default. */
  protect_hosts: boolean | null;
  max_priority: number | null;
  user_limit_gpus: number | null;
  user_limit_jobs: number | null;
  users: string[];
  nodes: string[];
  node_labels: Record<string, string>;
}

export interface Task {
  rank: number;
  group: string;
  node: string;
  state: string;
  gpus: { index: number }[];
}

export interface Job extends Summary {
  /** Its command and figures are not for this person. */
  hidden: boolean;
  request_id: string | null;
  labels: Record<string, string>;
  spec: {
    booking: { account: string; qos: string } | null;
    groups: { name: string; command: string[]; min_workers: number; max_workers: number }[];
    service: { min_replicas: number; max_replicas: number; target: string } | null;
  };
  current_attempt: { attempt: number; phase: string; started_at: string; tasks: Task[] } | null;
  past_attempts: {
    attempt: number;
    started_at: string;
    ended_at: string;
    end: { kind: string };
    end_text: string;
    nodes: string[];
  }[];
  checkpoints: { step: number; path: string; bytes: number; save_seconds: number }[];
  durable?: { url: string; last_step: number | null; uploading_step: number | null; error: string | null } | null;
  better_request: { key: string; value: string; because: string }[];
  curves: Curves;
  ledger: Ledger | null;
  why: {
    text: string;
    turn: string;
    unblock: string;
    evidence: string[];
    expected_start: { at: string; earliest: string | null; latest: string | null } | null;
  };
}

type Amounts = Record<string, number | string>;

export interface Team {
  name: string;
  depth: number;
  gpus_used: number;
  quota_gpus: number;
  limit_gpus: number | null;
  weight: number;
  pending: number;
  budget: { gpu_hours: number; spent_gpu_hours: number; period: string; renews_at: string | null } | null;
  used: Amounts;
  settings: { quota?: Amounts; limit?: Amounts };
}

export interface TeamUsageRow {
  team: string;
  depth: number;
  /** Null in the team's total. */
  user: string | null;
  gpu_hours: number;
  cpu_hours: number;
}

export interface TeamUsage {
  from: string;
  until: string;
  gpu_hours: number;
  rows: TeamUsageRow[];
}
