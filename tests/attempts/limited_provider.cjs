// The handler of test_limited_provider.py, for Node.js. The arguments are the folder of the built SDK and the provider's URL.
const { batch, Client, RetryError, Worker } = require(process.argv[2]);

async function send(jobs) {
  const { status } = await fetch(process.argv[3]);
  return status === 429 ? jobs.map(() => new RetryError("too many requests", { afterS: 1 })) : undefined;
}

new Worker(new Client(), { mail: batch(send, { maxSize: 50, maxWaitS: 60 }) }, { concurrency: 100, leaseS: 600 }).run();
