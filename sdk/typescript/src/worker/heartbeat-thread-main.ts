/** The program of the thread that sends heartbeats. `startHeartbeats` starts it. */

import { parentPort, workerData } from "node:worker_threads";
import { Heartbeats } from "./heartbeats.js";

const heartbeats = new Heartbeats(workerData, (news) => parentPort?.postMessage(news));
parentPort?.on("message", (command) => heartbeats.handle(command));
parentPort?.postMessage("ready");
