// Runs each row of the tables in docs/switch/bullmq.md on BullMQ and on wheelsched, and compares which jobs ran.
// The options come from the page's own cells, and `putScheduler` from its code block.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { after, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { FatalError, IdempotencyKeyReusedError, Snooze, Worker } from "wheelsched";
import { client } from "./client.mjs";
import { putScheduler } from "./schedulers.mjs";

const bullmqPath = createRequire(`${process.env.PEERS}/`).resolve("bullmq");
const bullmq = createRequire(import.meta.url)(bullmqPath);
const connection = { host: "127.0.0.1", port: Number(process.env.REDIS_PORT) };
const page = readFileSync(process.env.PAGE, "utf8");
const closers = [];
let queueCount = 0;

after(() => Promise.all(closers.map((close) => close())));

/** Returns the cells of each row in the table under a heading. */
function rowsOf(heading) {
  const lines = page.split(`\n## ${heading}\n`)[1].split("\n## ")[0].split("\n");
  const rows = lines.filter((line) => line.startsWith("|")).slice(2);
  assert.ok(rows.length > 0);
  return rows.map((row) => row.split("|").slice(1, -1).map((cell) => cell.trim()));
}

const codeIn = (cell, index = 0) => cell.split("`")[1 + 2 * index] ?? "";
const evaluate = (code, names = {}) => new Function(...Object.keys(names), `return (${code})`)(...Object.values(names));
const optionsIn = (cell, index) => evaluate(`{ ${codeIn(cell, index)} }`, { id: "order 7", Date: { now: () => 0 } });

async function until(holds) {
  while (!(await holds())) await sleep(100);
}

/** A queue on either system. `runs` lists the jobs that its workers have started. */
class TestQueue {
  name = `q${++queueCount}`;
  runs = [];

  /** Waits until no job is waiting or running, and returns the data of those that ran. Delayed jobs are made due if `hurry` is set. */
  async drain({ hurry = false } = {}) {
    await until(async () => {
      if (hurry) await this.hurry();
      return (await this.count(hurry)) === 0;
    });
    return this.runs.map((run) => run.data);
  }
}

class Theirs extends TestQueue {
  isOurs = false;
  queue = new bullmq.Queue(this.name, { connection });
  delaysS = [];

  constructor() {
    super();
    closers.push(() => this.queue.close());
  }

  add = (data, options) => this.queue.add("job", data, options);
  schedule = (id, { cron, everyS, timeZone }) => this.queue.upsertJobScheduler(id, cron ? { pattern: cron, tz: timeZone } : { every: everyS * 1000 });
  unschedule = (id) => this.queue.removeJobScheduler(id);
  nextRunMs = async (id) => (await this.queue.getJobScheduler(id)).next;
  failedCount = () => this.queue.getFailedCount();
  count = (withDelayed) => this.queue.getJobCountByTypes("waiting", "active", ...(withDelayed ? ["delayed"] : []));

  async hurry() {
    for (const job of await this.queue.getDelayed()) {
      this.delaysS.push(job.delay / 1000);
      await job.promote();
    }
  }

  work(handler = () => {}, options = {}) {
    const process = (job, token) => {
      this.runs.push({ name: job.name, data: job.data, attempt: job.attemptsMade + 1 });
      return handler(job, token);
    };
    const worker = new bullmq.Worker(this.name, process, { connection, stalledInterval: 500, ...options });
    closers.push(() => worker.close(true));
  }

  get crashingWorker() {
    const options = JSON.stringify({ connection, lockDuration: 1000, stalledInterval: 500 });
    return `new (require(${JSON.stringify(bullmqPath)}).Worker)("${this.name}", () => process.exit(3), ${options})`;
  }
}

class Ours extends TestQueue {
  isOurs = true;
  delaysS = [];

  add = (data, options) =>
    client.jobs.create(this.name, data, options).catch((error) => {
      if (!(error instanceof IdempotencyKeyReusedError)) throw error;
    });
  schedule = (id, times) => putScheduler(this.name, id, times);
  unschedule = (id) => client.schedules.delete(`${this.name}.${id}`);
  nextRunMs = async (id) => Date.parse((await client.schedules.get(`${this.name}.${id}`)).nextRuns[0]);
  jobs = async (status) => (await client.jobs.list({ queue: this.name, status, limit: 100 })).jobs;
  failedCount = async () => (await this.jobs("DEAD")).length;

  async count(withDelayed) {
    const statuses = ["QUEUED", "RUNNING", "RETRYING", ...(withDelayed ? ["SCHEDULED"] : [])];
    return (await this.jobs()).filter((job) => statuses.includes(job.status)).length;
  }

  async hurry() {
    for (const job of await this.jobs(["SCHEDULED", "RETRYING"])) {
      const delayS = Math.round((Date.parse(job.nextAttemptAt ?? job.fireAt) - Date.parse(job.updatedAt)) / 1000);
      if (delayS < 30) continue; // It is about to run by itself.
      this.delaysS.push(delayS);
      await client.jobs.run(job);
    }
  }

  work(handler = () => {}, options = { concurrency: 1 }, wrap = (run) => run) {
    const run = wrap((job) => {
      this.runs.push({ name: job.name, data: job.payload, attempt: job.attempt });
      return handler(job);
    });
    const worker = new Worker(client, { [this.name]: run }, { handleSignals: false, ...options }).on("failed", () => {});
    void worker.run();
    closers.push(() => worker.close());
  }

  get crashingWorker() {
    return `const sdk = require("wheelsched"); new sdk.Worker(new sdk.Client(), { ${this.name}: () => process.exit(3) }, { leaseS: 5 }).run()`;
  }
}

/** Plays a scenario on both systems. `expected` keeps a scenario in which nothing happens from passing. */
function compare(title, expected, scenario) {
  test(title, { timeout: 180_000 }, async () => {
    const [theirs, ours] = await Promise.all([Theirs, Ours].map((Kind) => scenario(new Kind(), () => new Kind())));
    assert.deepEqual(ours, theirs);
    assert.deepEqual(theirs, expected);
  });
}

/** Returns the case for a row, and fails if the page has a row that has none. */
function caseOf(cases, cell) {
  assert.ok(Object.hasOwn(cases, cell), `add a case for ${cell}`);
  return cases[cell];
}

/** Adds three jobs before any can run, and two after those have finished. The other queue gets the same key. */
async function addInTwoRounds(queue, options, other) {
  for (const data of [1, 2, 3]) await queue.add(data, options);
  await other.add("other", options);
  queue.work();
  other.work();
  await queue.drain({ hurry: true });
  for (const data of [4, 4]) {
    await queue.add(data, options);
    await queue.drain({ hurry: true });
  }
  return [...(await queue.drain()), ...(await other.drain({ hurry: true }))];
}

/** Adds two jobs while the first is running, with a free slot for them. */
async function addDuringRun(queue, options) {
  await queue.add(1, options);
  const handler = async () => {
    if (queue.runs.length === 1) for (const data of [2, 3]) await queue.add(data, options);
  };
  queue.work(handler, { concurrency: 2 });
  return queue.drain();
}

const KEYS = {
  "`jobId: id, removeOnComplete: true`": [addInTwoRounds, [1, 4, 4, "other"]],
  "`deduplication: { id }`": [addInTwoRounds, [1, 4, 4, "other"]],
  "`jobId: id`": [addInTwoRounds, [1, "other"]],
  "`deduplication: { id, ttl: 60_000, extend: true, replace: true }, delay: 60_000`": [
    async (queue, options) => {
      for (const data of [1, 2, 3]) await queue.add(data, options);
      queue.work();
      return [await queue.drain({ hurry: true }), queue.delaysS];
    },
    [[3], [60]],
  ],
  "`deduplication: { id, keepLastIfActive: true }`": [addDuringRun, [1, 3]],
  "`deduplication: { id, ttl: 60_000 }`": [addInTwoRounds, [1, "other"]],
};

const ATTEMPTS = {
  "`attempts: 1`, the default": [[1], []],
  "`attempts: 3`": [[1, 2, 3], []],
  '`attempts: 3, backoff: { type: "fixed", delay: 3_600_000 }`': [[1, 2, 3], [3600, 3600]],
  '`attempts: 4, backoff: { type: "exponential", delay: 600_000 }`': [[1, 2, 3, 4], [600, 1200, 2400]],
};

// How many of six jobs start while none of them ends.
const CONCURRENCY = {
  "`concurrency: 1`, the default": 1,
  "`concurrency: 3`": 3,
  "`queue.setGlobalConcurrency(2)`": 2,
  "`limiter: { max: 1, duration: 3_600_000 }`": 1,
};

const SCHEDULERS = {
  "A scheduler's id belongs to its queue.": [
    [[{}], [{}]],
    async (first, newQueue) => {
      const queues = [first, newQueue()];
      for (const queue of queues) await queue.schedule("daily", { everyS: 1 });
      // The second run of each shows that both schedules still exist. Only that one is returned.
      for (const queue of queues) queue.work(() => queue.runs.length === 2 && queue.unschedule("daily"));
      await until(() => queues.every((queue) => queue.runs.length >= 2));
      return queues.map((queue) => [queue.runs[1].data]);
    },
  ],
  "A job is named after its scheduler, and its data is `{}`.": [
    { name: "digest", data: {}, attempt: 1 },
    async (queue) => {
      await queue.schedule("digest", { everyS: 3600 });
      queue.work();
      await until(() => queue.runs.length > 0);
      return queue.runs[0];
    },
  ],
  // The test sets TZ to Asia/Kolkata, which is 5:30 ahead of UTC.
  "A `pattern` uses the process's time zone, or `tz`.": [
    ["19:37", "16:07"],
    async (queue) => {
      await queue.schedule("local", { cron: "7 1 * * *" });
      await queue.schedule("tokyo", { cron: "7 1 * * *", timeZone: "Asia/Tokyo" });
      return Promise.all(["local", "tokyo"].map(async (id) => new Date(await queue.nextRunMs(id)).toISOString().slice(11, 16)));
    },
  ],
  "One job waits while the workers are down.": [
    [{}],
    async (queue) => {
      await queue.schedule("tick", { everyS: 1 });
      await sleep(4000); // This is the outage. A longer one gives the same result.
      queue.work(() => queue.runs.length === 1 && queue.unschedule("tick"));
      await until(() => queue.runs.length > 0);
      return queue.drain();
    },
  ],
  "`every` runs its first job at once.": [
    [1, 1],
    async (queue) => {
      queue.work();
      const counts = [];
      for (const _start of ["first", "restart"]) {
        await queue.schedule("hourly", { everyS: 3600 });
        await until(() => queue.runs.length > 0);
        counts.push((await queue.drain()).length);
      }
      return counts;
    },
  ],
};

describe("the guide", { concurrency: 8 }, () => {
  for (const [theirs, ours] of rowsOf("Keys")) {
    const [scenario, expected] = caseOf(KEYS, theirs);
    compare(theirs, expected, async (queue, newQueue) => {
      if (queue.isOurs) await client.queues.set(queue.name, optionsIn(ours, 1));
      return scenario(queue, optionsIn(queue.isOurs ? ours : theirs), newQueue());
    });
  }

  for (const [theirs, ours] of rowsOf("Attempts")) {
    compare(theirs, [...caseOf(ATTEMPTS, theirs), 1], async (queue) => {
      await queue.add(null, optionsIn(queue.isOurs ? ours : theirs));
      queue.work(() => Promise.reject(new Error("declined")));
      await queue.drain({ hurry: true });
      return [queue.runs.map((run) => run.attempt), queue.delaysS, await queue.failedCount()];
    });
  }

  const [oneAttempt, threeAttempts] = rowsOf("Attempts").map((row) => (queue) => optionsIn(row[queue.isOurs ? 1 : 0]));

  compare("the guide's policy for crashes runs a job again, as BullMQ does with a single attempt", [["mail"], 0], async (queue) => {
    await queue.add("mail", queue.isOurs ? evaluate(`{ ${/give it\s+`(retry: .*?)`/.exec(page)[1]} }`) : oneAttempt(queue));
    const [code] = await once(spawn(process.execPath, ["-e", queue.crashingWorker], { stdio: "inherit" }), "exit");
    assert.equal(code, 3);
    queue.work();
    return [await queue.drain(), await queue.failedCount()];
  });

  compare("an unrecoverable error is not retried", [["mail"], 1], async (queue) => {
    await queue.add("mail", threeAttempts(queue));
    queue.work(() => Promise.reject(new (queue.isOurs ? FatalError : bullmq.UnrecoverableError)("blocked")));
    return [await queue.drain(), await queue.failedCount()];
  });

  compare("a job that delays itself uses no attempt", [5, 1], async (queue) => {
    await queue.add("mail", threeAttempts(queue));
    queue.work(async (job, token) => {
      if (queue.runs.length > 2) throw new Error("declined");
      if (queue.isOurs) throw new Snooze(3600, { count: false });
      await job.moveToDelayed(Date.now() + 3_600_000, token);
      throw new bullmq.DelayedError();
    });
    return [(await queue.drain({ hurry: true })).length, await queue.failedCount()];
  });

  for (const [theirs, worker, settings] of rowsOf("Concurrency")) {
    const expected = caseOf(CONCURRENCY, theirs);
    compare(theirs, expected, async (queue) => {
      const isCall = codeIn(theirs).startsWith("queue.");
      if (queue.isOurs) await client.queues.set(queue.name, optionsIn(settings));
      else if (isCall) await evaluate(codeIn(theirs), { queue: queue.queue });
      for (const data of [1, 2, 3, 4, 5, 6]) await queue.add(data);
      let finish;
      const finished = new Promise((resolve) => (finish = resolve));
      const options = queue.isOurs ? optionsIn(worker) : isCall ? {} : optionsIn(theirs);
      queue.work(() => finished, { concurrency: 10, ...options });
      await until(() => queue.runs.length >= expected);
      await sleep(1000); // This gives a wrong limit the time to show.
      const started = queue.runs.length;
      finish();
      return started;
    });
  }

  for (const [behaviour] of rowsOf("Schedulers")) compare(behaviour, ...caseOf(SCHEDULERS, behaviour));

  test("putScheduler accepts a scheduled run that comes before its manual one", async (t) => {
    const queue = new Ours();
    const run = client.schedules.run.bind(client.schedules);
    t.mock.method(client.schedules, "run", async (name, options) => {
      if (name === `${queue.name}.tick`) await until(async () => (await queue.jobs("QUEUED")).length > 0);
      return run(name, options);
    });
    await queue.schedule("tick", { everyS: 1 });
    await queue.unschedule("tick");
    assert.equal((await queue.jobs("QUEUED")).length, 1);
  });

  /** Returns the code in the page that matches `pattern`, with `time` a minute in the past. */
  const withPastTime = (pattern, wrap) => evaluate(wrap(pattern.exec(page)[1]), { time: Date.now() - 60_000, Snooze });

  compare("a job for a time in the past runs at once", ["late"], async (queue) => {
    await queue.add("late", withPastTime(queue.isOurs ? /write `(runAt: .*?)`/ : /For `(delay: .*?)`/, (code) => `{ ${code} }`));
    queue.work();
    await until(() => queue.runs.length > 0);
    return queue.drain();
  });

  compare("a job that delays itself to a time in the past runs again", [["late", "late"], 0], async (queue) => {
    await queue.add("late", oneAttempt(queue));
    queue.work(async (job, token) => {
      if (queue.runs.length > 1) return;
      if (queue.isOurs) throw withPastTime(/`DelayedError` \| `throw (.*?)`/, String);
      await job.moveToDelayed(Date.now() - 60_000, token);
      throw new bullmq.DelayedError();
    });
    await until(async () => queue.runs.length > 1 || (await queue.failedCount()) > 0);
    return [await queue.drain(), await queue.failedCount()];
  });

  compare("remove refuses a running job, and cancel aborts it", true, async (queue) => {
    const job = await queue.add("long", oneAttempt(queue));
    const outcome = new Promise((resolve) => {
      if (!queue.isOurs) return queue.work(() => job.remove().then(() => resolve(false), () => resolve(true)));
      const cancelItself = () => async (_job, signal) => {
        await Promise.all([once(signal, "abort"), client.jobs.cancel(job)]);
        resolve(signal.reason.reason === "cancelled");
        signal.throwIfAborted();
      };
      queue.work(undefined, { leaseS: 15 }, cancelItself);
    });
    return outcome;
  });

  compare("ordered keys restore the order of a list of jobs", [1, 2, 3, 4, 5, 6], async (queue) => {
    if (queue.isOurs) await client.queues.set(queue.name, evaluate(`{ ${/`(orderedKeys: .*?)`/.exec(page)[1]} }`));
    for (const data of [1, 2, 3, 4, 5, 6]) await queue.add(data, queue.isOurs ? { jobKey: "all" } : {});
    queue.work(undefined, queue.isOurs ? { concurrency: 3 } : {});
    return queue.drain();
  });

  test("a timeout uses an attempt, unless its handler succeeds late", { timeout: 180_000 }, async () => {
    const queue = new Ours();
    const options = { retry: { maxAttempts: 2, initialBackoffS: 0.1 }, timeoutS: 3 };
    const jobs = [await queue.add("fails late", options), await queue.add("succeeds late", options)];
    const ignoreSignal = async ({ attempt, jobId }) => {
      if (attempt === 1) await new Promise((resolve) => setTimeout(resolve, 3_500));
      if (attempt === 1 && jobId === jobs[0].jobId) throw new Error("too late");
      return attempt;
    };
    queue.work(ignoreSignal, { concurrency: 2 });
    assert.deepEqual([(await client.jobs.wait(jobs[0])).result, (await client.jobs.wait(jobs[1])).result], [2, 1]);
  });

  test("the rewritten day fields match the same days as in BullMQ", async () => {
    const [, theirs, ours] = /as in `([^`]+)`, a day must match both.*?write\s+`([^`]+)`/s.exec(page);
    const { nextRuns } = await client.schedules.preview({ cron: ours, timeZone: "UTC", count: 20 });
    const times = nextRuns.map(Date.parse);
    const following = times.slice(0, -1).map((time) => bullmq.defaultRepeatStrategy(time, { pattern: theirs, tz: "UTC" }));
    assert.deepEqual([following.length, following], [19, times.slice(1)]);
  });
});
