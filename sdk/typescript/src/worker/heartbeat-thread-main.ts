/** The program of the thread that sends heartbeats and long polls. `startHeartbeats` starts it. */

import { getCACertificates, setDefaultCACertificates } from "node:tls";
import { parentPort, workerData } from "node:worker_threads";
import { type HeartbeatCommand, Heartbeats } from "./heartbeats.js";
import { LongPolls, type PollCommand } from "./long-polls.js";

// Equal lists are left alone, because neither shows what `--use-openssl-ca` adds for the whole process.
const { certificates } = workerData;
if (certificates && certificates.join() !== getCACertificates("default").join()) setDefaultCACertificates(certificates);
const heartbeats = new Heartbeats(workerData, (news) => parentPort?.postMessage(news));
const polls = new LongPolls(workerData, heartbeats, (news) => parentPort?.postMessage(news));
parentPort?.on("message", (command: HeartbeatCommand | PollCommand) => {
  if (command.type === "poll" || command.type === "end-poll") polls.handle(command);
  else heartbeats.handle(command);
});
parentPort?.postMessage("ready");
