// `node subscriber_rounds.cjs PACKAGE URL` subscribes once. It reads the number of each round, publishes it until it
// arrives, and prints "ok" or the error.
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");

const [name, url] = process.argv.slice(2);
const library = require(name);
const ATTEMPTS_MAX = 100;

async function connect() {
  const client = name === "ioredis" ? new library(url, { lazyConnect: true }) : library.createClient({ url });
  client.on("error", () => {});
  await client.connect();
  return client;
}

async function main() {
  const [publisher, subscriber] = [await connect(), await connect()];
  const received = new Set();
  if (name === "ioredis") {
    subscriber.on("message", (_channel, message) => received.add(message));
    await subscriber.subscribe(name);
  } else {
    await subscriber.subscribe(name, (message) => received.add(message));
  }

  async function runRound(number) {
    for (let attempt = 0; !received.has(number); attempt++) {
      if (attempt === ATTEMPTS_MAX) throw new Error("the subscriber receives nothing");
      await publisher.publish(name, number);
      await sleep(100);
    }
  }

  for await (const number of createInterface({ input: process.stdin })) {
    console.log(await runRound(number).then(() => "ok", (error) => JSON.stringify(String(error))));
  }
}

main();
