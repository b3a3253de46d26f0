// The second tenant's monthly run, with the same queues and keys as the example's. It records what python_worker.py does.

const { existsSync, readFileSync, unlinkSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Client, FatalError, Worker } = require("wheelsched");
const { record } = require("./record.cjs");

const { DRILL_FOLDER: folder, BILLING_PROVIDER_URL: providerUrl, BILLING_LEASE_S: leaseS } = process.env;
const options = JSON.parse(process.env.DRILL_JOB_OPTIONS);
const client = new Client();

function take(job, name) {
  const point = `ts-${job.queue}.${name}`;
  let fault;
  try {
    fault = readFileSync(`${folder}/faults/${point}`, "utf8");
    unlinkSync(`${folder}/faults/${point}`);
  } catch {
    return undefined;
  }
  record("fault", job, { point, fault, pid: process.pid });
  return fault;
}

async function pass(job, signal, point) {
  const fault = take(job, point);
  while (fault === "hang" || (fault === "wait and raise" && !existsSync(`${folder}/faults/${job.jobId}`))) {
    signal.throwIfAborted();
    await sleep(50);
  }
  if (fault !== undefined) throw new Error("raised by the drill");
}

async function post(service, reference, cents, key) {
  const headers = { "Content-Type": "application/json", "Idempotency-Key": key };
  const response = await fetch(`${providerUrl}/${service}`, { method: "POST", headers, body: JSON.stringify({ reference, cents }) });
  if (!response.ok) throw new Error(`the provider returned ${response.status}`);
  return (await response.json()).id;
}

async function step(job, signal, name, run) {
  let hasReturned = false;
  let isSpoiled = false;
  await pass(job, signal, `${name}.before`);
  try {
    await job.step(name, async () => {
      record("step", job, { step: name, state: "started" });
      const result = await run();
      await pass(job, signal, `${name}.unsaved`);
      const circular = {};
      circular.itself = circular;
      const spoiled = { "too large": "x".repeat(70_000), "not JSON": circular }[take(job, `${name}.result`)];
      [hasReturned, isSpoiled] = [true, spoiled !== undefined];
      return spoiled ?? result;
    });
  } catch (error) {
    const isRejected = error instanceof FatalError || error instanceof TypeError || error instanceof RangeError || error.status < 500;
    if (hasReturned && !signal.aborted && isRejected && (isSpoiled || error.status !== 409)) record("step", job, { step: name, state: "rejected" });
    throw error;
  }
  if (hasReturned) record("step", job, { step: name, state: "saved" });
  await pass(job, signal, `${name}.after`);
}

function recorded(handler) {
  return async (job, signal) => {
    const { queue, attempt, idempotencyKey: key } = job;
    const facts = { queue, key, attempt, due_at: Date.parse(job.runAt) / 1000, max_attempts: options.retry.maxAttempts, is_fenced: true };
    record("started", job, { ...facts, reference: job.payload.reference });
    try {
      await pass(job, signal, "start");
      const result = await handler(job, signal);
      await pass(job, signal, "end");
      record("ended", job, { outcome: "returned" });
      return result;
    } catch (error) {
      const outcome = signal.aborted ? "stopped" : error instanceof FatalError ? "fatal" : "raised";
      record("ended", job, { outcome, error: `${error.name}: ${error.message}`.slice(0, 300) });
      throw error;
    }
  };
}

async function months(job, signal) {
  const { month, prices } = job.payload;
  const invoices = prices.map((cents, index) => {
    const payload = { reference: `ts-invoice-${month}-${index + 1}`, cents };
    return { queue: "invoices", payload, idempotencyKey: `customer-${index + 1}`, ...options };
  });
  const addInvoices = async (summary) => {
    await summary.addMany(invoices.slice(0, 2));
    await pass(job, signal, "fan-out");
    await summary.addMany(invoices.slice(2));
  };
  await client.jobs.fanOut("summaries", { reference: `ts-summary-${month}` }, addInvoices, { idempotencyKey: `summary-${month}-01`, ...options });
}

async function invoices(job, signal) {
  const { reference, cents } = job.payload;
  for (const [name, service] of Object.entries({ charge: "charges", render: "documents", mail: "mail" })) {
    await step(job, signal, name, () => post(service, reference, cents, job.idempotencyKey));
  }
  return cents;
}

async function summaries(job) {
  if (job.children.dead) throw new FatalError("InvoicesMissing");
  let cents = 0;
  for await (const child of job.iterateChildren({ status: "SUCCEEDED" })) cents += child.result;
  await post("mail", job.payload.reference, cents, job.idempotencyKey);
}

const handlers = { months: recorded(months), invoices: recorded(invoices), summaries: recorded(summaries) };
const worker = new Worker(client, handlers, { leaseS: Number(leaseS), graceS: Number(process.env.DRILL_GRACE_S) });
record("ready", undefined, { pid: process.pid });
worker.run().then(() => process.exit());
