// Makes the simulation's calls with the TypeScript SDK that was compiled into the folder given. `callers.py` has the protocol.
const { createInterface } = require("node:readline");
const { setImmediate: nextTurn } = require("node:timers/promises");

const load = (name) => require(`${process.argv[2]}/${name}.js`);
const sdk = load("index");
const events = [];
const waiting = new Map();
let lastId = 0;

function ask(event) {
  events.push({ id: ++lastId, ...event });
  return new Promise((resolve) => waiting.set(lastId, resolve));
}

load("connections").Connections.prototype.exchange = async ({ url }, { method, target, headers, body = "" }) => {
  const response = await ask({ url, method, target, headers, body: body.toString() });
  if (!response.status) throw new sdk.OutcomeUnknownError("no response");
  return { ...response, url, body: Buffer.from(response.body) };
};
load("backoff").pause = (ms) => ask({ pause_s: ms / 1000 });
globalThis.setTimeout = (callback, ms) => {
  const timer = { isSet: true };
  ask({ pause_s: ms / 1000 }).then(() => timer.isSet && callback());
  return timer;
};
globalThis.clearTimeout = (timer) => Object.assign(timer ?? {}, { isSet: false });

const outcomeOf = (result) => (result instanceof Error ? (result.quota ?? result.code ?? result.stack) : "ok");

async function run(call) {
  let state = call.seed + 1;
  Math.random = () => (state = (state * 48_271) % 2_147_483_647) / 2_147_483_647;
  load("generated/limits").BATCH_ITEMS_MAX = call.batch_items;
  const { jobs } = new sdk.Client({ urls: call.urls, retries: call.retries });
  const wanted = load("codec")
    .decode(JSON.stringify(call))
    .jobs.map(({ windowS, ...job }) => (windowS ? { ...job, timing: { class: "flexible", windowS } } : job));
  if (call.how === "many") return (await jobs.createMany(wanted).catch((error) => error.results)).map(outcomeOf);
  for (const { queue, payload, ...options } of wanted) {
    if (call.how === "single") await jobs.create(queue, payload, options);
    else await jobs.fanOut(queue, payload, (parent) => parent.add("parts", null, { idempotencyKey: "part" }), options);
  }
  return "ok";
}

createInterface({ input: process.stdin }).on("line", async (line) => {
  const message = JSON.parse(line);
  if (message.how) run(message).catch(outcomeOf).then((done) => events.push({ done }));
  waiting.get(message.id)?.(message);
  waiting.delete(message.id);
  // The SDK has neither I/O nor timers here, so after a few turns it can only be waiting for the simulation.
  for (let turn = 0; turn < 50; turn++) await nextTurn();
  console.log(JSON.stringify(events.splice(0)));
});
