// Every view and action of `berth ui`, in a browser and on a real cluster.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { resolve } from "node:path";
import { after, before, test } from "node:test";
import axe from "axe-core";
import { admit, berth, json, killMasters, reaches, startCluster, submit } from "./cluster.js";
import { dir, endAll, env, firstLine, launchBrowser, run, start, until } from "./processes.js";

const MARKUP = "<img src=x onerror=alert(1)><b>bold";
const TRAINING = `
import berth, os, sys, time
task = berth.init()
print("rank", task.rank, "says", os.environ["TEXT"], flush=True)
print("a needle", file=sys.stderr, flush=True)
for step in range(1, 30):
    task.progress(step, loss=1 / step, **{os.environ["TEXT"]: step, "constructor": 7})
time.sleep(float(sys.argv[1]))`;
const training = (seconds, keys) => ({
  command: ["python3", "-c", TRAINING, String(seconds)],
  checkpoint: { grace: "0s" },
  env: { PYTHONPATH: resolve("../../../sdk/python"), ...(keys.parameters ? {} : { TEXT: MARKUP }) },
  ...keys,
});

let [browser, page, link, base] = [];
const [ids, faults, hosts] = [{}, [], new Set()];

const sees = (text) => page.getByText(text).first().waitFor();
const open = (path) => page.goto(`${base}#/${path}`);

async function press(name, fields = {}) {
  await page.getByRole("button", { name, exact: true }).click();
  const dialog = page.getByRole("dialog");
  for (const [label, value] of Object.entries(fields)) await dialog.getByLabel(label).fill(value);
  await dialog.getByRole("button", { name, exact: true }).click();
  await dialog.waitFor({ state: "detached" });
}

async function checkMarkupAndAxe(what) {
  assert.equal(await page.locator("main img, main b").count(), 0, what);
  if (!(await page.evaluate(() => "axe" in globalThis))) await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() => globalThis.axe.run());
  const found = violations.map(({ id, nodes }) => `${id}: ${nodes[0].html}`);
  assert.deepEqual(found, [], what);
}

/** Waits until the table row of `name` has these texts, by column. */
async function seesRow(name, cells) {
  const row = page.locator("tr", { has: page.getByRole("cell", { name, exact: true }) });
  for (const [column, text] of Object.entries(cells))
    await row.locator(`[data-name="${column}"]`).getByText(text, { exact: true }).waitFor();
  return row;
}

/** Until the test ends, the browser gets the server's answers to `call` with these keys replaced. */
async function replaceIn(t, call, keys) {
  t.after(async () => {
    await page.unrouteAll({ behavior: "ignoreErrors" });
    await page.reload();
  });
  await page.route(`${base}api/${call}`, async (route) => {
    const answer = await (await route.fetch()).json();
    await route.fulfill({ json: { ...answer, ...keys(new URL(route.request().url())) } });
  });
}

/** Each with what shows that it has come. */
const views = () => [
  ["?node=gpu-01", MARKUP],
  ["jobs", MARKUP],
  ["nodes", "/ 16"],
  ["nodes?node=gpu-01", MARKUP],
  ["queues", "How queues share GPUs"],
  ["teams", "There are no teams"],
  ["pools", "There are no pools"],
  ["jobs?state=failed", "exited 3"],
  [`jobs/${ids.gang}`, `rank 1 says ${MARKUP}`],
  [`jobs/${ids.failed}`, "Last log lines of rank 0"],
  ["groups", "sweep: 2 completed"],
  [`groups?jobs=${ids.gang}`, `job ${ids.gang}`],
  [`groups/${ids.sweep}`, MARKUP],
  [`groups/${ids.workflow}`, "prepare"],
  ["services", "1 ready of 1 desired"],
  ["history", "Goodput"],
  ["policy", "Weights and evaluation results"],
  ["what-if?add=1&like=gpu-01", "With the change"],
];

before(async () => {
  env.BERTH_LOG = "info,requests=debug";
  await startCluster({ failover: true });
  ids.gang = await submit(training(900, { name: MARKUP, labels: { note: MARKUP }, workers: 2, gpus: 1 }));
  ids.sweep = await submit(training(0, { gpus: 1, parameters: { TEXT: [MARKUP, "plain"] } }));
  ids.failed = await submit({ command: "echo 'ValueError: no' >&2; exit 3", restart: { max_restarts: 0 } });
  ids.workflow = await submit({
    jobs: { prepare: { command: "true" }, train: { command: "true", after: ["prepare"] } },
  });
  ids.service = await submit({ kind: "service", replicas: 1, command: "exec python3 -m http.server $BERTH_PORT" });
  await reaches(ids.sweep, "completed");
  link = await firstLine(start("ui", "berth", ["ui", "--no-open", "--listen", "127.0.0.1:0", "--prefix", "/a/b"]));
  base = link.split("#")[0];
  browser = await launchBrowser();
  page = await browser.newPage();
  page.on("pageerror", (error) => faults.push(error.message));
  page.on("dialog", (dialog) => faults.push(dialog.type()));
  page.on("request", (request) => hosts.add(new URL(request.url()).host));
});

after(async () => {
  await browser?.close();
  await endAll();
});

test("the first view is small, and its link leaves the address", async () => {
  await page.goto(link);
  await sees("GPUs allocated");
  const sizes = await page.evaluate(() => performance.getEntries().map((entry) => entry.transferSize ?? 0));
  const size = sizes.reduce((sum, one) => sum + one);
  assert.ok(size > 20_000 && size < 250_000, `${size} bytes`);
  assert.equal(page.url(), `${base}#/`);
});

test("every view shows markup as text, has no finding of axe, and fits a phone", async () => {
  for (const [colorScheme, width] of [
    ["light", 1280],
    ["dark", 360],
  ]) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 800 });
    for (const [path, text] of views()) {
      await open(path);
      await page
        .getByText(text)
        .filter({ visible: true })
        .or(page.locator(`[data-name="${text}"]`))
        .first()
        .waitFor();
      await checkMarkupAndAxe(`${path}, ${colorScheme}`);
      assert.ok((await page.evaluate(() => document.documentElement.scrollWidth)) <= width, path);
    }
  }
  await page.setViewportSize({ width: 1280, height: 800 });
});

test("filters are in the address, and keys reach a job", async () => {
  await open(`jobs/${ids.gang}`);
  await sees(`${MARKUP}: 29`);
  await page.getByLabel("Search logs").fill("NEEDLE");
  await page.waitForURL(/search=NEEDLE/);
  await page.reload();
  await until("both ranks are found", async () => (await page.getByRole("log").innerText()) === "a needle\na needle");
  await page.keyboard.press("1");
  await page.getByLabel("Arrow keys select a GPU").focus();
  await page.keyboard.press("ArrowDown");
  await sees("gpu-01 GPU 0");
  const [task] = (await json("job", ids.gang)).current_attempt.tasks;
  for (let at = 0; at < task.gpus[0].index; at++) await page.keyboard.press("ArrowRight");
  await page.keyboard.press("Enter");
  await page.waitForURL(`${base}#/jobs/${ids.gang}`);
  await page.keyboard.press("/");
  await page.keyboard.type("nothing-like-it\n");
  await page.getByRole("alert").getByText("nothing-like-it").waitFor();
});

test("a search right after a change of view keeps its answer", async () => {
  await open("queues");
  await sees("How queues share GPUs");
  // On a busy machine the answer comes before the browser paints the new view.
  await page.evaluate(async () => {
    const [paint, wait, held] = [requestAnimationFrame, setTimeout, []];
    globalThis.requestAnimationFrame = globalThis.setTimeout = (callback) => held.push(callback);
    location.hash = "#/teams";
    await new Promise((changed) => addEventListener("hashchange", () => wait(changed), { once: true }));
    [globalThis.requestAnimationFrame, globalThis.setTimeout] = [paint, wait];
    document.getElementById("find").value = "no-such-job";
    document.getElementById("find").form.requestSubmit();
    wait(() => {
      for (const callback of held) callback();
    }, 500);
  });
  await page.getByRole("alert").getByText("no-such-job").waitFor();
});

test("a shell runs beside a rank", async () => {
  await open(`jobs/${ids.gang}`);
  await page.getByRole("link", { name: "Shell" }).last().click();
  await page.locator(".xterm-helper-textarea:focus").waitFor({ state: "attached" });
  await page.keyboard.type("echo $((6 * 7))-$RANK; exit\n");
  await sees("42-1");
  await sees("exited with code 0");
});

test("the node list shows state, reason and health, and drains a node", async () => {
  await open("nodes");
  await seesRow("gpu-01", { State: "ready", Health: "healthy", GPUs: "2 / 4" });
  await page.getByRole("button", { name: "Drain" }).click();
  await page.getByRole("dialog").waitFor();
  await checkMarkupAndAxe("the drain dialog");
  await page.getByRole("button", { name: "Back" }).click();
  await page.locator("dialog").waitFor({ state: "detached" });
  await press("Drain", { Reason: MARKUP });
  const [{ state, reason, gpus }] = (await json("nodes")).nodes;
  assert.deepEqual([state, reason.startsWith(MARKUP)], ["draining", true]);
  await page.getByRole("button", { name: "Unavailable 1" }).click();
  await page.getByLabel("Node, model or state").fill("ONERROR");
  await page.waitForURL(/state=unavailable&find=ONERROR/);
  await seesRow("gpu-01", { State: "draining", Reason: reason });
  await checkMarkupAndAxe("a draining node");
  await press("Undrain");
  await sees("No node matches");

  const free = String(gpus.findIndex((gpu) => !gpu.used));
  await berth("node", "quarantine", "gpu-01", "--gpu", free, "--reason", MARKUP);
  await open("nodes?state=unhealthy");
  const row = await seesRow("gpu-01", { State: "ready", Health: "1 GPU unhealthy", Reason: /<b>bold/ });
  await row.getByRole("link").click();
  await sees("Health events");
  await checkMarkupAndAxe("a quarantined GPU");
  await berth("node", "return", "gpu-01", "--gpu", free);
  await sees("No node matches");
});

test("10,000 nodes are paged and filtered", async (t) => {
  const gpus = Array(8).fill([[], 0, null, null, null, ""]);
  const node = (_, id) => [id, `n${id}`, "h100", true, id === 7777 ? "lost" : "ready", "", gpus];
  const nodes = Array.from({ length: 10_000 }, node);
  await replaceIn(t, "tiles*", (url) => ({ count: nodes.length, nodes: url.search === "?since=0" ? nodes : [] }));
  await open("nodes?page=999");
  await page.reload();
  await sees("Page 200 of 200");
  await page.getByRole("link", { name: "Previous page" }).click();
  await seesRow("n9900", { GPUs: "0 / 8" });
  assert.equal(await page.locator("tbody tr").count(), 50);
  await page.getByRole("button", { name: "Unavailable 1" }).click();
  await seesRow("n7777", { State: "lost", Health: "unknown" });
  assert.equal(await page.locator("tbody tr").count(), 1);
});

test("a job shows its last durable step", async (t) => {
  const durable = { url: "s3://lab/run", last_step: 100, uploading_step: null, error: MARKUP };
  await replaceIn(t, `jobs/${ids.gang}`, () => ({ durable }));
  await open(`jobs/${ids.gang}`);
  await page.locator("dt:text-is('Last durable step') + dd").getByText("100", { exact: true }).waitFor();
  await checkMarkupAndAxe("a durable step");
});

test("a pool shows its pause, cost and instances", async (t) => {
  const rental = { instance_type: "p4d.24xlarge", zone: "a", capacity_type: "spot", price_per_hour: 12 };
  const pool = {
    name: "burst",
    state: "paused",
    min_nodes: 0,
    max_nodes: 4,
    offerings: [{ ...rental, gpus: 8, gpu_model: "a100" }],
    instances: [{ ...rental, node: "burst-0", phase: "booting", instance_id: "i-1" }],
    pause: { user: "ada", reason: MARKUP },
    cost: { per_hour: 12, period: "month", spent: 30, limit: 100, complete: true },
    warnings: [],
  };
  await replaceIn(t, "pools", () => ({ pools: [pool] }));
  await open("pools");
  await sees("30 of 100");
  await sees("burst-0");
  await checkMarkupAndAxe("a paused pool");
});

test("the queue list shows quota, usage and job counts, and links to the jobs", async () => {
  await berth("queue", "set", "vision", "--quota", "1", "--limit", "2", "--weight", "3", "--time-limit", "30m");
  const job = (keys) => submit({ command: "sleep 900", queue: "vision", checkpoint: { grace: "0s" }, ...keys });
  const jobs = [await job({ gpus: 2 }), await job({ parameters: { N: [1, 2] } }), await job({ queue: "unconfigured" })];
  await reaches(jobs[0], "running");
  jobs.push(await job({ name: "over-the-limit", gpus: 1 }), await job({ name: "held", gpus: 1 }));
  await berth("hold", jobs.at(-1));
  await open("queues");
  const row = await seesRow("vision", {
    "GPU quota": "1",
    "GPU limit": "2",
    "GPUs in use": "2",
    "Quota usage": "200%",
    Borrowed: "1",
    Weight: "3",
    "Fair share": /^\d+%$/,
    "Running jobs": "3",
    "Pending jobs": "1",
    "Other limits": "time limit 30 min",
  });
  // The gang, the service's replica, and the job of the unconfigured queue.
  await seesRow("default", { "GPU limit": "none", "Running jobs": "3" });
  await checkMarkupAndAxe("queues");
  await row.locator('[data-name="Pending jobs"] a').click();
  await sees("over-the-limit");
  await berth("cancel", ...jobs);
  for (const id of jobs) await reaches(id, "cancelled");
  await berth("queue", "delete", "vision");
});

test("teams show their tree, limits and budgets, and their usage in a period", async () => {
  await berth("team", "set", "research", "--quota", "2", "--budget", "5000/month");
  await berth("team", "set", MARKUP, "--parent", "research", "--members", "ada", "--limit", "gpus=1,jobs=5");
  await berth("team", "set", "sales");
  await admit("submitter", "ada");
  const job = () => submit({ command: "sleep 600", gpus: 1 }, "--tls-dir", "ada");
  const jobs = [await job(), await job()];
  await open("teams?period=week");
  await seesRow("research", { "GPUs in use": "1", "Quota usage": "50%", "Budget (GPU-hours)": "5,000 / month" });
  await seesRow(MARKUP, { "Limit usage": "100%", "Pending jobs": "1", "Other resources": "jobs limit: 1 of 5" });
  await seesRow(MARKUP, { User: "ada" });
  await seesRow("research", { User: "(all)" });
  await checkMarkupAndAxe("teams");
  await page.getByLabel("Team name").fill("research");
  await page.getByText("sales").waitFor({ state: "detached" });
  await sees(MARKUP);
  await page.getByLabel("Period").selectOption("dates");
  await page.getByLabel("Last day").fill("2020-01-31");
  await sees("No usage in this period");
  await berth("cancel", ...jobs);
  for (const id of jobs) await reaches(id, "cancelled");
  for (const name of [MARKUP, "research", "sales"]) await berth("team", "delete", name);
});

test("a chart with one point has an axis of minutes, or of whole steps", async (t) => {
  const point = { steps: [5], values: [50] };
  await replaceIn(t, `jobs/${ids.gang}`, () => ({
    curves: { figures: { loss: point }, gpu_use: point, ranks: [], disabled_hooks: [], minutes: [] },
  }));
  await open("services");
  // Axes are drawn on a canvas, where only the labels of the x axis are centred.
  await page.evaluate(() => {
    const { fillText } = CanvasRenderingContext2D.prototype;
    CanvasRenderingContext2D.prototype.fillText = function (text, ...place) {
      if (this.textAlign === "center") this.canvas.labels = new Set(this.canvas.labels).add(text);
      fillText.call(this, text, ...place);
    };
  });
  await open(`jobs/${ids.gang}`);
  const labels = (title) =>
    until(`${title} has an axis`, () =>
      page
        .locator("figure", { hasText: title })
        .locator("canvas")
        .evaluate(({ labels }) => labels && [...labels]),
    );
  const times = await labels("GPU utilisation");
  assert.ok(times.length > 1 && times.every((time) => /^\d\d:\d\d:\d\d$/.test(time)), times.join());
  assert.deepEqual(await labels("loss"), ["4", "5", "6"]);
});

test("views and actions go on when the leader is killed", async () => {
  const waiting = await submit({ name: "waits", command: "sleep 900", gpus: 4, priority: -5 });
  await open("");
  await sees("needs 4 GPUs");
  const startAgain = await killMasters();
  for (const [path, text] of views()) {
    await open(path);
    await sees(text);
  }
  await open(`jobs/${waiting}`);
  await press("Hold");
  assert.equal((await json("job", waiting)).reason, "JobHeldUser");
  await press("Release");
  await press("Cancel job");
  await reaches(waiting, "cancelled");
  await open(`jobs/${ids.gang}`);
  await press("Scale", { Minimum: "1", Maximum: "1" });
  await page.locator("li", { hasText: "Attempt 2" }).waitFor();
  await press("Requeue");
  await page.locator("li", { hasText: "Attempt 3" }).waitFor();
  await open("?node=gpu-01");
  await press("Drain");
  assert.equal((await json("nodes")).nodes[0].state, "draining");
  await press("Undrain");
  await open("policy");
  await press("Shadow");
  assert.equal((await json("policy")).mode, "shadow");
  await press("Roll back");
  assert.equal((await json("policy")).mode, "live");
  startAgain();
});

test("the access log has actions, but neither polls nor the link's token", async () => {
  const read = () => readFileSync(resolve(dir, "ui.log"), "utf8");
  const action = /route="\/\*\/\*\/api\/nodes\/drain" status=200 bytes=\d+ end="complete" user=/;
  await until("the action is logged", async () => action.test(read()));
  assert.doesNotMatch(read(), /\/api\/tiles" status=200/);
  assert.ok(!read().includes(link.split("token=")[1]));
});

test("a job's request id is on its page, and in the logs of masters and agent", async () => {
  const { request_id: id } = await json("job", ids.gang);
  await open(`jobs/${ids.gang}`);
  await sees(id);
  for (const name of ["master-1", "master-2", "master-3", "agent"])
    assert.ok(readFileSync(resolve(dir, `${name}.log`), "utf8").includes(id), name);
});

test("the Policy view opens with the gain, and has one row of speeds for each family", async (t) => {
  await open("policy");
  await page.locator("main .card").first().getByText("Not known yet").waitFor();
  const replay = { at: "2020-01-01T00:00:00Z", jobs: 90, recorded_s: 660, simulated_s: 600, error: -0.09 };
  const speeds = [
    { family: MARKUP, gpu_model: "h100", speed: 1, log_sd: 0.05, runs: 4 },
    { family: MARKUP, gpu_model: "a100", speed: 0.5, log_sd: 0.3, runs: 0 },
    { family: "bert", gpu_model: "h100", speed: 1, log_sd: 0.1, runs: 1 },
  ];
  await replaceIn(t, "policy", () => ({ replay, speeds, since: "2020-01-02T00:00:00Z" }));
  for (const [fifo, text] of [
    [600, "as long as under fifo"],
    [625, "within the replay's error"],
    [400, "50% more time than under fifo."],
    [800, "25% less time than under fifo."],
  ]) {
    replay.simulated_fifo_s = fifo;
    await page.reload();
    await sees(text);
  }
  await sees("The policy has changed since");
  await seesRow(MARKUP, { h100: "±5% · 4 runs", a100: "±30% · estimate" });
  await checkMarkupAndAxe("policy");
});

test("a GPU shows the driver's index where it differs", async (t) => {
  const { nodes } = await json("nodes");
  nodes[0].gpus[0].readings = { driver_index: 5 };
  await replaceIn(t, "nodes?*", () => ({ nodes }));
  await open("?node=gpu-01");
  await sees("0 (driver's index 5)");
  await page.getByLabel("Arrow keys select a GPU").press("ArrowDown");
  await sees("gpu-01 GPU 0 (driver's index 5)");
});

test("without any master the page says so, and recovers by itself", async () => {
  await open("jobs");
  await sees(MARKUP);
  const startAgain = await killMasters({ all: true });
  await sees("Reconnecting");
  await sees(MARKUP);
  startAgain();
  await page.getByRole("alert").first().waitFor({ state: "detached" });
  await berth("cancel", ids.gang);
  await page.getByText(MARKUP).waitFor({ state: "detached" });
});

test("a used link, a missing key and another origin get nothing", async () => {
  const stranger = await browser.newPage();
  await stranger.goto(link);
  await stranger.getByText("A link works only once").waitFor();
  assert.equal(await stranger.locator(".card").count(), 0);
  const key = await page.evaluate(() => localStorage.getItem("berth-key"));
  const status = async (headers) => (await fetch(`${base}api/jobs`, { headers })).status;
  assert.equal(await status({ "berth-key": key }), 200);
  assert.equal(await status({}), 403);
  assert.equal(await status({ "berth-key": key, origin: "http://other.example" }), 403);

  const other = createServer((_, answer) => answer.end()).listen(0, "127.0.0.1");
  await once(other, "listening");
  await stranger.goto(`http://127.0.0.1:${other.address().port}`);
  await stranger.evaluate(
    ([url, key]) =>
      Promise.allSettled([
        fetch(url, { method: "POST", body: "{}", mode: "no-cors" }),
        fetch(url, { method: "POST", body: "{}", headers: { "berth-key": key } }),
      ]),
    [`${base}api/jobs/${ids.service}/cancel`, key],
  );
  other.close();
  assert.equal((await json("job", ids.service)).state, "running");
});

test("another account cannot use a link that it has seen", {
  skip: process.getuid() !== 0 && "needs root",
}, async () => {
  const [url, token] = (await firstLine(start("second", "berth", ["ui", "--no-open"]))).split("#token=");
  const ask = `fetch("${url}api/session", { method: "POST", body: '{"token":"${token}"}', headers: { "berth-key": "-" } })
    .then((answer) => console.log(String(answer.status)))`;
  assert.equal(await run(process.execPath, ["-e", ask], { uid: 65_534, cwd: "/" }), "403");
  assert.equal(await run(process.execPath, ["-e", ask]), "200");
});

test("no script has failed, and no other host was asked", () => {
  assert.deepEqual([faults, [...hosts]], [[], [new URL(base).host]]);
});
