// The TypeScript SDK's worker of `scenarios/batches.py`. `batch_worker.py` describes its arguments.

const { setTimeout: sleep, setImmediate: nextTurn } = require("node:timers/promises");
const { Pool } = require("pg");
const { batch, Client, Worker } = require("wheelsched");

const ONE = "INSERT INTO readings VALUES ($1, $2, $3) ON CONFLICT DO NOTHING";
const MANY = "INSERT INTO readings SELECT * FROM unnest($1::bigint[], $2::text[], $3::float8[]) ON CONFLICT DO NOTHING";
const COLUMNS = ["id", "sensor", "value"];

async function insertRows(kind, client, jobs, host, port) {
  const pool = new Pool({ host, port, user: "bench", database: "postgres", max: 10 });
  let [calls, completed] = [0, 0];
  const insertOne = async (job) => {
    calls++;
    await pool.query({ name: "one", text: ONE, values: COLUMNS.map((column) => job.payload[column]) });
  };
  const insertMany = async (many) => {
    calls++;
    await pool.query({ name: "many", text: MANY, values: COLUMNS.map((column) => many.map((job) => job.payload[column])) });
  };
  const worker = new Worker(client, { rows: kind === "batch" ? batch(insertMany, { maxSize: 100 }) : insertOne }, { concurrency: 400 });
  const done = new Promise((resolve) => worker.on("completed", () => ++completed === jobs && resolve()));
  const [beganMs, cpu] = [performance.now(), process.cpuUsage()];
  await Promise.race([worker.run(), done]);
  const { user, system } = process.cpuUsage(cpu);
  const cost = { elapsed_s: (performance.now() - beganMs) / 1000, cpu_s: (user + system) / 1e6, calls };
  await pool.end();
  return cost;
}

async function timeControls(client) {
  const [held, timesMs] = [[], {}];
  const worker = new Worker(client, { rows: () => new Promise((resolve) => held.push(resolve)) }, { concurrency: 1 });
  const timed = async (name, change, running) => {
    const beganMs = performance.now();
    change();
    while (held.length !== running) await nextTurn();
    (timesMs[name] ??= []).push(performance.now() - beganMs);
  };
  await worker.pause();
  void worker.run();
  for (let round = 0; round < 15; round++) {
    await timed("resume, until a job runs", () => worker.resume(), 1);
    await timed("concurrency 1 to 50, until 50 run", () => Object.assign(worker, { concurrency: 50 }), 50);
    await timed("concurrency 50 to 1, the call", () => Object.assign(worker, { concurrency: 1 }), 50);
    await timed("pause, the call", () => worker.pause(), 50);
    for (const finish of held.splice(0)) finish();
    await sleep(50);
  }
  return timesMs;
}

async function main(kind, url, jobs, host, port) {
  const client = new Client({ urls: url });
  const measured = await (kind === "controls" ? timeControls(client) : insertRows(kind, client, Number(jobs), host, Number(port)));
  await client.close();
  console.log(JSON.stringify(measured));
}

void main(...process.argv.slice(2));
