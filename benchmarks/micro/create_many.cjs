// Compares the CPU time of `createMany` for jobs without keys in two builds of the TypeScript SDK. The network is replaced by a stub.
// Usage: node benchmarks/micro/create_many.cjs BASELINE/sdk/typescript/dist sdk/typescript/dist
const { resolve } = require("node:path");

const [WARM_UP, ROUNDS] = [10, 61];
const JOBS = Array.from({ length: 8000 }, (_, payload) => ({ queue: "q", payload }));
const BODY = Buffer.from(JSON.stringify({ results: Array(1000).fill({ status: 201, job: { job_id: "job_1" } }) }));

function open(folder) {
  const build = { folder, times: [], inFlight: 0, inFlightMax: 0 };
  require(resolve(folder, "connections.js")).Connections.prototype.exchange = async ({ url }) => {
    build.inFlightMax = Math.max(build.inFlightMax, ++build.inFlight);
    await new Promise(setImmediate);
    build.inFlight--;
    return { status: 200, headers: {}, body: BODY, url };
  };
  return Object.assign(build, { client: new (require(resolve(folder, "index.js")).Client)() });
}

async function main(builds) {
  for (let round = -WARM_UP; round < ROUNDS; round++) {
    for (const { client, times } of round % 2 ? builds : builds.toReversed()) {
      const before = process.cpuUsage();
      await client.jobs.createMany(JOBS);
      const { user, system } = process.cpuUsage(before);
      if (round >= 0) times.push(user + system);
    }
  }
  const median = ({ times }) => times.toSorted((a, b) => a - b)[ROUNDS >> 1];
  for (const build of builds) {
    console.log(`${build.folder}: ${(median(build) / median(builds[0])).toFixed(2)} times the CPU, ${build.inFlightMax} requests at once`);
  }
}

main(process.argv.slice(2).map(open));
