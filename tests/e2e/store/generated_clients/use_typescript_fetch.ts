// Uses the TypeScript client that openapi-generator has generated, at the endpoint in its argument.
import { Configuration, KeysApi, ProblemBodyFromJSON, RecordBody, ResponseError } from "./generated";

declare const process: { argv: string[] };

function expect(actual: unknown, expected: unknown): void {
  if (JSON.stringify(actual) !== JSON.stringify(expected)) throw new Error(`got ${actual}, expected ${expected}`);
}

async function main(): Promise<void> {
  const keys = new KeysApi(new Configuration({ basePath: process.argv[2] }));

  const written = await keys.put({ key: "app/color", body: new Blob(["grün"]), level: "all" });
  expect(written.outcome, "committed");
  expect(await (await keys.get({ key: "app/color" })).text(), "grün");

  const done = await keys.transact({
    txnBody: {
      compare: [{ key: "app/color", to: written.revision! }],
      then: [{ op: "put", key: "app/size", value: "7" }],
    },
  });
  expect(done.succeeded, true);

  const page = await keys.getRange({ prefix: "app/", text: true });
  expect(page.records.map((record) => [record.key, record.value]), [["app/color", "grün"], ["app/size", "7"]]);

  const error: ResponseError = await keys.put({ key: "app/color", body: new Blob(["red"]), ifMatch: '"999"' }).catch((thrown) => thrown);
  const problem = ProblemBodyFromJSON(await error.response.json());
  expect([problem.code, problem.outcome], ["precondition_failed", "not_applied"]);

  const batch = await keys.postBatch({ batchBody: { ops: [{ op: "get", key: "app/size" }] }, text: true });
  expect((batch.results[0] as RecordBody).value, "7");
}

main();
