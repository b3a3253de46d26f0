// The handler of handlers.py, for Node.js. The argument is the folder of the built SDK.
const { execFile } = require("node:child_process");
const { existsSync, writeFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { promisify } = require("node:util");
const { Client, RetryError, Snooze, Worker } = require(process.argv[2]);

const STEP_MS = 200;
const SINGLE_STEPS = {
  return: () => 1,
  error: () => Promise.reject(new Error("declined")),
  "failed-save": () => () => "a function has not run",
  "ctrl-c": (path) => promisify(execFile)("sh", ["-c", ': > "$0"; exec sleep 600', path]),
};

async function overrun(job) {
  const { ending, path, reaction } = job.payload;
  await sleep(job.timeoutS * 1000 + STEP_MS);
  writeFileSync(path, "");
  while (!existsSync(`${path}.go`)) await sleep(STEP_MS);
  if (ending === "overtime") await job.saveCheckpoint(1);
  if (reaction === "wrap") throw new Error("declined");
}

async function play(job, signal) {
  const { ending, reaction, is_acknowledged, path } = job.payload;
  let end;
  const ended = new Promise((resolve) => (end = resolve));
  if (is_acknowledged) await job.acknowledge();
  // Nothing handles this promise, and yet the process must survive if the SDK rejects it.
  if (reaction === "leave") job.step("left", () => ended.then(() => sleep(STEP_MS)));
  try {
    if (ending in SINGLE_STEPS) return await job.step("only", () => SINGLE_STEPS[ending](path));
    if (ending === "overrun" || ending === "overtime") return await overrun(job);
    writeFileSync(path, "");
    for (let number = 0; ; number++) {
      if (reaction === "finish") await job.saveCheckpoint(await sleep(STEP_MS, null, { signal }));
      else await job.step(String(number), () => sleep(STEP_MS, null, { signal }));
    }
  } catch (cause) {
    if (reaction === "wrap") throw new Error("the work has failed", { cause });
    if (reaction === "retry") throw new RetryError("the work has failed", { cause, afterS: 86_400 });
    if (reaction === "snooze") throw new Snooze(86_400);
    if (reaction !== "swallow" && reaction !== "finish") throw cause;
  } finally {
    end();
  }
}

new Worker(new Client(), { cells: play, "lost-lease": play, overtime: play }, { concurrency: 16, leaseS: 12, graceS: 6 }).run();
