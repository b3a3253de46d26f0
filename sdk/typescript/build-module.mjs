/** Builds `dist/index.mjs`, the ES module that bundlers use. It contains the heartbeat thread's program, whose file a bundle lacks. */

import { buildSync } from "esbuild";

const options = { bundle: true, platform: "node", target: "node26" };
const [thread] = buildSync({ ...options, entryPoints: ["src/worker/heartbeat-thread-main.ts"], format: "cjs", write: false }).outputFiles;
const define = { THREAD_PROGRAM: JSON.stringify(thread.text) };
buildSync({ ...options, entryPoints: ["src/index.ts"], format: "esm", define, outfile: "dist/index.mjs" });
