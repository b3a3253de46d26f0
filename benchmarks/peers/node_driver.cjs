// The producers and workers of BullMQ and Graphile Worker, and the producer of the TypeScript SDK. `__init__.py` describes the commands.
//
//   node node_driver.cjs bullmq|graphile|typescript ADDRESS COMMAND NUMBER...
const { randomBytes, randomUUID } = require("node:crypto");
const { readFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");

const [system, address, command, ...numbers] = process.argv.slice(2);
const { BENCH_UNTUNED: isUntuned, WHEELSCHED_TOKEN: password, WHEELSCHED_CA_FILE: caFile } = process.env;
// Random text brings a payload to about 500 bytes or 10 kB that cannot be compressed away.
const PADDING = randomBytes(isUntuned ? 7_479 : 354).toString("base64");
const POLL_MS = 5;

const nowS = () => (performance.timeOrigin + performance.now()) / 1000;

const ownKey = (option) => isUntuned && { [option]: randomUUID() };

function fail(error) {
  console.error(error);
  process.exit(1);
}

const systems = {
  async typescript() {
    const client = new (require("../../sdk/typescript").Client)({ urls: [address] });
    await client.request("GET", "/v1/session");
    const options = (dueS) => ({ ...ownKey("idempotencyKey"), ...(dueS && { runAt: new Date(dueS * 1000) }) });
    return {
      add: (payload, dueS) => client.jobs.create("noop", payload, options(dueS)),
      async countUnfinished() {
        const { depth } = await client.queues.get("noop");
        return Object.values(depth).flatMap(Object.values).reduce((sum, count) => sum + count, 0);
      },
    };
  },

  async bullmq() {
    const { Queue, Worker } = require("bullmq");
    const access = isUntuned && { password, tls: { ca: readFileSync(caFile) } };
    const connection = { host: "127.0.0.1", port: Number(address), maxRetriesPerRequest: null, ...access };
    const queue = new Queue("noop", { connection });
    await queue.waitUntilReady();
    function options(dueS) {
      // Removing finished jobs is BullMQ's fastest setting. It counts a delay from `timestamp`.
      const timestamp = Date.now();
      return { removeOnComplete: true, ...ownKey("jobId"), ...(dueS && { timestamp, delay: Math.round(dueS * 1000) - timestamp }) };
    }
    return {
      add: (data, dueS) => queue.add("noop", data, options(dueS)),
      addMany: (payloads, dueS) => queue.addBulk(payloads.map((data) => ({ name: "noop", data, opts: options(dueS) }))),
      countUnfinished: () => queue.getJobCountByTypes("waiting", "delayed", "active"),
      work(handler, concurrency) {
        return new Worker("noop", async (job) => handler(job.data), { connection, concurrency }).on("error", fail).waitUntilReady();
      },
    };
  },

  async graphile(connections) {
    const { Logger, makeWorkerUtils, run } = require("graphile-worker");
    const { Pool } = require("pg");
    const logger = new Logger(() => (level, message) => level === "error" && fail(message));
    const pgPool = new Pool({ connectionString: address, max: connections });
    pgPool.on("error", fail).on("connect", (client) => client.on("error", fail));
    const utils = await makeWorkerUtils({ pgPool, logger });
    await utils.migrate();
    // Open every connection before the timing starts.
    await Promise.all(Array.from({ length: connections }, () => pgPool.query("SELECT 1")));
    const options = (dueS) => ({ ...ownKey("jobKey"), ...(dueS && { runAt: new Date(dueS * 1000) }) });
    return {
      add: (payload, dueS) => utils.addJob("noop", payload, options(dueS)),
      addMany: (payloads, dueS) => utils.addJobs(payloads.map((payload) => ({ identifier: "noop", payload, ...options(dueS) }))),
      countUnfinished: async () => Number((await pgPool.query("SELECT count(*) FROM graphile_worker.jobs")).rows[0].count),
      // A server that has been running for a while would have statistics for its query planner by the time the jobs are due.
      prepareToWait: () => pgPool.query("ANALYZE"),
      work(handler, concurrentJobs) {
        // Graphile Worker is fastest when it fetches and completes jobs in batches. It finds delayed jobs only by polling.
        const batching = { localQueue: { size: 500 }, completeJobBatchDelay: 0, failJobBatchDelay: 0 };
        const worker = { connectionString: address, concurrentJobs, maxPoolSize: concurrentJobs + 2, pollInterval: 100, logger, ...batching };
        return run({ preset: { worker }, taskList: { noop: async (payload) => handler(payload) }, parsedCronItems: [] });
      },
    };
  },
};

const commands = {
  async enqueue(jobs, batch, callers, dueS, willWait = dueS > 0, clientCount = 1) {
    const queues = await Promise.all(Array.from({ length: clientCount }, () => systems[system](callers / clientCount)));
    const [queue] = queues;
    let next = 0;
    const nextPayload = () => ({ number: next++, padding: PADDING });
    async function call(_, index) {
      const own = queues[index % clientCount];
      while (next < jobs) {
        if (batch === 1) await own.add(nextPayload(), dueS);
        else await own.addMany(Array.from({ length: Math.min(batch, jobs - next) }, nextPayload), dueS);
      }
    }
    const startS = nowS();
    await Promise.all(Array.from({ length: callers }, call));
    const endS = nowS();
    if (willWait) await queue.prepareToWait?.();
    return { start_s: startS, end_s: endS, unfinished: await queue.countUnfinished() };
  },

  enqueue_unbatched: (...numbers) => commands.enqueue(...numbers),
  delay_async: (...numbers) => commands.enqueue(...numbers),

  enqueue_apart: (jobs, batch, callers, dueS) => commands.enqueue(jobs, batch, callers, dueS, dueS > 0, callers),

  async in_turn(jobs) {
    const queue = await systems[system](1);
    const warmUp = Math.floor(jobs / 10);
    let startS;
    for (let number = -warmUp; number < jobs; number++) {
      if (number === 0) startS = nowS();
      await queue.add({ number, padding: PADDING }, 0);
    }
    return { start_s: startS, end_s: nowS(), unfinished: (await queue.countUnfinished()) - warmUp };
  },

  delay: (jobs) => commands.in_turn(jobs),

  fill: (...numbers) => commands.enqueue(...numbers, true),

  async work(jobs, concurrency) {
    const queue = await systems[system](1);
    const started = new Set();
    let firstStartS = 0;
    let lastStartS = 0;
    await queue.work(({ number }) => {
      firstStartS ||= nowS();
      if (started.add(number).size === jobs) lastStartS ||= nowS();
    }, concurrency);
    console.log("ready");
    while (!lastStartS || (await queue.countUnfinished())) await sleep(POLL_MS);
    return { first_start_s: firstStartS, last_start_s: lastStartS, end_s: nowS() };
  },

  async lone(jobs) {
    const queue = await systems[system](1);
    const tookMs = [];
    let onStart;
    await queue.work(() => onStart(performance.now()), 10);
    for (let number = 0; number < jobs; number++) {
      await sleep(100 + 100 * Math.random());
      const started = new Promise((resolve) => (onStart = resolve));
      const beganMs = performance.now();
      await queue.add({ number, padding: PADDING }, 0);
      tookMs.push((await started) - beganMs);
    }
    return { median_ms: tookMs.sort((a, b) => a - b)[jobs >> 1] };
  },
};

commands[command](...numbers.map(Number)).then((result) => process.stdout.write(`${JSON.stringify(result)}\n`, () => process.exit(0)), fail);
