// Times signals through the TypeScript SDK for `scenarios/sleepers.py`, as `signal_timer.py` does. Arguments: URL COUNT

const { setTimeout: sleep } = require("node:timers/promises");
const { Client, Worker } = require("wheelsched");

const PAUSE_MS = 20;

async function main(url, count) {
  const [client, timesMs] = [new Client({ urls: url }), []];
  let continued;
  const signalled = async (job) => {
    await job.waitFor("paid", { timeoutS: 86_400 });
    continued.resolve(performance.now());
  };
  const worker = new Worker(client, { signalled });
  const running = worker.run();
  for (let number = 0; number <= Number(count); number++) {
    continued = Promise.withResolvers();
    const { jobId } = await client.jobs.create("signalled", null);
    while (!(await client.jobs.get(jobId)).waitingFor) await sleep(PAUSE_MS);
    await sleep(PAUSE_MS);
    const sentMs = performance.now();
    await client.jobs.signal(jobId, "paid");
    timesMs.push((await continued.promise) - sentMs);
  }
  await worker.close();
  await running;
  await client.close();
  console.log(JSON.stringify(timesMs.slice(1)));
}

void main(...process.argv.slice(2));
