// etcd3 for Node.js logs in again when a call is refused, but its streams keep their token. See rounds.py.
const { on } = require("node:events");
const { createInterface } = require("node:readline");
const { Etcd3 } = require("etcd3");

const KEY = "/etcd3/round";
const [endpoints, password] = process.argv.slice(2);

async function waitForValue(puts, wanted) {
  for (;;) {
    const [record] = (await puts.next()).value;
    if (record.value.toString() === wanted) return;
  }
}

async function main() {
  const client = new Etcd3({ hosts: endpoints.split(","), auth: { username: "etcd3", password } });
  const lease = client.lease(20);
  const oldPuts = on(await client.watch().key(KEY).create(), "put");

  async function runRound(number) {
    const newWatcher = await client.watch().key(KEY).create();
    const newPuts = on(newWatcher, "put");
    await lease.put(KEY).value(number);
    await waitForValue(oldPuts, number);
    await waitForValue(newPuts, number);
    await newWatcher.cancel();
  }

  for await (const number of createInterface({ input: process.stdin })) {
    console.log(await runRound(number).then(() => "ok", (error) => JSON.stringify(String(error))));
  }
}

main();
