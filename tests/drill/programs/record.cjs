// Appends to the drill's record, as record.py does.

const { appendFileSync } = require("node:fs");

exports.record = function record(kind, job, fields) {
  const event = { kind, at: Date.now() / 1000, job: job?.jobId, token: job?.fencingToken, ...fields };
  appendFileSync(`${process.env.DRILL_FOLDER}/record.jsonl`, `\n${JSON.stringify(event)}\n`);
};
