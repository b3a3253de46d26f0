// Fills a queue and then drains it with a worker whose handler does nothing, for benchmarks/scenarios/typescript_worker.py.
//
//   node drain.cjs wheelsched|bullmq fill|drain ADDRESS JOBS CONCURRENCY
//
// It prints {"seconds", "cpu_s"}. A drain is timed from the first job's start until the server has recorded the last job's success.
const [system, phase, address, ...numbers] = process.argv.slice(2);
const [jobs, concurrency] = numbers.map(Number);
const PRODUCERS = 64;

const systems = {
  wheelsched() {
    const { Client, Worker } = require("wheelsched");
    const client = new Client({ urls: address });
    return {
      add: (payload) => client.jobs.create("noop", payload),
      work(handler) {
        const worker = new Worker(client, { noop: (job) => handler(job.payload) }, { concurrency });
        worker.run();
        return worker;
      },
    };
  },
  bullmq() {
    const { Queue, Worker } = require("bullmq");
    const connection = { host: "127.0.0.1", port: Number(address), maxRetriesPerRequest: null };
    const queue = new Queue("noop", { connection });
    return {
      // Removing finished jobs is BullMQ's fastest setting. wheelsched keeps them, with their history.
      add: (payload) => queue.add("noop", payload, { removeOnComplete: true }),
      work: (handler) => new Worker("noop", async (job) => handler(job.data), { connection, concurrency }),
    };
  },
};

function startTiming() {
  const [startedAtMs, cpu] = [performance.now(), process.cpuUsage()];
  return () => {
    const { user, system } = process.cpuUsage(cpu);
    console.log(JSON.stringify({ seconds: (performance.now() - startedAtMs) / 1000, cpu_s: (user + system) / 1e6 }));
    process.exit(0);
  };
}

async function fill({ add }) {
  const finish = startTiming();
  let next = 0;
  const produce = async () => {
    while (next < jobs) await add({ number: next++, to: "ada@example.org" });
  };
  await Promise.all(Array.from({ length: PRODUCERS }, produce));
  finish();
}

function drain({ work }) {
  const seen = new Set();
  let finish;
  let completed = 0;
  work((payload) => {
    finish ??= startTiming();
    seen.add(payload.number);
  }).on("completed", () => {
    if (++completed < jobs) return;
    if (seen.size !== jobs) process.exit(1);
    finish();
  });
}

({ fill, drain })[phase](systems[system]());
